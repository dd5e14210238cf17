"""The private names of other libraries stay in a few modules, and each function there works with the installed ones."""

import ast
import copy
import inspect
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from time_limits import scale_timeout
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

import anabranch
from anabranch.utils import framework_compat, torch_compat

ROOT = Path(anabranch.__file__).parent
CONFINED = {"utils/torch_compat.py", "utils/framework_compat.py", "utils/copy_on_write.py", "distributed/work.py"}
DOCUMENTED = {"_replace", "_asdict", "_fields", "_exit", "_getframe", "_thread"}  # by Python
OTHER_OWNERS = {  # NumPy, Numba, or another module of Anabranch
    "data/formats/arrays/torch_files.py": {"_reconstruct"},
    "data/program/conversion.py": {"_mmap"},
    "estimators/dbn.py": {"_from_rbm"},
    "kernels/cache.py": {"_impl", "_cache_path", "_data_name", "_source_stamp", "_version"},
    "kernels/machine.py": {"_cache"},
    "launcher/boot/anabranch_publishing.py": {"_TENSORBOARD_AVAILABLE"},  # Fabric's. Boot files cannot use compat.
    "objectives/fully_sharded.py": {"_parameters"},
    "objectives/split.py": {"_parameters"},
    "seeding.py": {"_rand", "_bit_generator"},
    "sites/transport/tunnel/endpoint.py": {"_UniffiRustBufferBuilder", "_reserve"},  # iroh's, which only it imports
    "strategies/parameter_server/replicated/server.py": {"_buffers"},
}


def find_defined(tree):
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_self(node.value):
            names.add(node.attr)
    return names


def is_self(node):
    return ast.unparse(node) in ("self", "cls", "super()")


def find_private_names(tree, inherited=frozenset()):
    """Return the private names that `tree` imports, reads or looks up by a string, and does not define."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and not (is_self(node.value) and node.attr in inherited):
            names.add(node.attr)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            paths = [f"{getattr(node, 'module', '')}.{alias.name}".strip(".") for alias in node.names]
            names |= {part for path in paths if not path.startswith("anabranch.") for part in path.split(".")}
        elif isinstance(node, ast.Call) and re.search(r"(attr|\.get|\.wrap|\.replace)$", ast.unparse(node.func)):
            texts = [x.value for x in node.args if isinstance(x, ast.Constant) and isinstance(x.value, str)]
            names |= {part for text in texts for part in text.split(".")}
    return {name for name in names if re.fullmatch(r"_[A-Za-z]\w*", name)} - find_defined(tree) - DOCUMENTED


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("from torch._C import Graph", "_C"),
        ("from torch.nn.modules.batchnorm import _BatchNorm", "_BatchNorm"),
        ("import torch._dynamo", "_dynamo"),
        ("module._buffers['x']", "_buffers"),
        ("self._modules", "_modules"),
        ("getattr(module, '_orig_mod', None)", "_orig_mod"),
        ("attachment.wrap(trainer, '_save', context)", "_save"),
    ],
)
def test_each_way_to_use_a_private_name_is_found(source, name):
    assert find_private_names(ast.parse(source)) == {name}


@pytest.mark.slow
@pytest.mark.core
def test_no_other_module_uses_private_names():
    trees = {path.relative_to(ROOT).as_posix(): ast.parse(path.read_text("utf-8")) for path in ROOT.rglob("*.py")}
    inherited = set().union(*map(find_defined, trees.values())) - {*vars(nn.Module())}
    used = {path: find_private_names(tree, inherited) - OTHER_OWNERS.get(path, set()) for path, tree in trees.items()}
    assert {path: names for path, names in used.items() if names and path not in CONFINED} == {}


@pytest.mark.parametrize("module", [torch_compat, framework_compat])
def test_this_file_calls_every_function(module):
    functions = [name for name, x in vars(module).items() if inspect.isfunction(x) and x.__module__ == module.__name__]
    text = Path(__file__).read_text("utf-8")
    prefix = module.__name__.rpartition(".")[2]
    assert [name for name in functions if name[0] != "_" and not re.search(rf"\b{prefix}\.{name}\(", text)] == []


def test_missing_name_disables_only_its_own_function(monkeypatch):
    monkeypatch.delattr("torch.utils._pytree.tree_map")
    assert not hasattr(torch_compat, "tree_map")
    assert torch_compat.tree_leaves({"a": [1, 2]}) == [1, 2]


def test_native_warnings(capfd, monkeypatch):
    monkeypatch.delenv("TORCH_CPP_LOG_LEVEL", raising=False)
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    client = dist.TCPStore("127.0.0.1", server.port)
    torch_compat.hide_native_warnings()
    del server
    with pytest.raises(RuntimeError):
        client.check(["key"])
    assert "frame #" not in capfd.readouterr().err


def test_hooks_for_all_optimizers():
    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))])
    calls = []
    with register_optimizer_step_post_hook(lambda *_: calls.append(None)):
        with torch_compat.hiding_steps_from_hooks(), ThreadPoolExecutor() as pool:
            optimizer.step()
            assert not calls
            pool.submit(optimizer.step).result()
        optimizer.step()
    assert len(calls) == 2


def test_tensors():
    x, y = torch.tensor([3.0, 4.0]), torch.zeros(2)
    assert torch_compat.to_local(x) is x
    assert not torch_compat.is_dtensor(x)
    storage = torch_compat.get_storage_id(x)
    references, view = torch_compat.count_storage_references(storage), x[:1]
    assert torch_compat.get_storage_id(view) == storage != torch_compat.get_storage_id(y)
    assert torch_compat.count_storage_references(storage) == references + 1
    assert (torch_compat.is_view(view), torch_compat.is_view(x)) == (True, False)
    references, parameter = torch_compat.count_tensor_references(y), nn.Parameter(torch.ones(2))
    parameter.grad = y
    assert torch_compat.count_tensor_references(y) == references + 1
    torch_compat.copy_each([y], [x])
    torch_compat.add_to_each([y], [x], alpha=2)
    assert torch_compat.get_version(y) == 2
    assert torch_compat.compute_norms([x, y]).tolist() == [5, 15]
    assert (torch_compat.is_factory(torch.zeros), torch_compat.is_factory(torch.add)) == (True, False)
    assert torch_compat.list_aliased_results(torch.ops.aten.t.default) == [True]
    assert torch_compat.list_aliased_results(torch.ops.aten.sort.default) == [False, False]
    assert Path(torch_compat.get_extension_path()).is_file()
    with torch.profiler.profile() as profile, torch_compat.profiled("stage"):
        x.neg()
    assert "stage" in {event.name for event in profile.events()}
    if torch.backends.mkldnn.is_available():
        assert torch_compat.find_onednn_linear()(x[None], x[None], None, "none", [], "").item() == 25


def test_saved_arguments_are_read_unless_a_hook_has_packed_them():
    x = torch.ones((), requires_grad=True)
    assert torch_compat.get_saved((x / torch.tensor(4.0)).grad_fn, "other") == 4
    assert torch_compat.get_saved((x / 4).grad_fn, "weight") is None
    with torch.autograd.graph.saved_tensors_hooks(lambda _: None, lambda _: pytest.fail("It was unpacked.")):
        assert torch_compat.get_saved((x / torch.tensor(4.0)).grad_fn, "other") is None


def test_autograd():
    x, seen = torch.ones((), requires_grad=True), []

    def hook(_):
        seen.extend([torch_compat.get_backward_pass_id() >= 0, torch_compat.get_running_node_number()])
        torch_compat.call_after_backward_pass(lambda: seen.append(x.grad.item()))

    number = torch_compat.get_next_node_number()
    y = x * 2
    y.register_hook(hook)
    y.backward()
    assert seen == [True, number, 2]
    assert (torch_compat.get_backward_pass_id(), torch_compat.get_running_node_number()) == (-1, None)
    x.register_hook(hook)
    x.register_post_accumulate_grad_hook(print)
    hooks = [("register_hook", hook), ("register_post_accumulate_grad_hook", print)]
    assert list(torch_compat.iter_gradient_hooks(x)) == hooks


def test_modules_and_optimizers():
    norm, other = nn.BatchNorm1d(2), nn.Module()
    assert (torch_compat.is_batch_norm(norm), torch_compat.is_batch_norm(nn.InstanceNorm1d(2))) == (True, False)
    assert torch_compat.is_batch_or_instance_norm(nn.InstanceNorm1d(2))
    for clip in (nn.utils.clip_grad_norm_, nn.utils.clip_grad_value_):
        assert torch_compat.get_body_cell(clip).cell_contents is clip.__wrapped__
    assert list(torch_compat.get_child_table(nn.Sequential(norm, norm))) == ["0", "1"]
    torch_compat.share_buffers(other, norm)
    torch_compat.share_children_and_parameters(other, norm)
    norm.register_buffer("late", None, persistent=False)
    assert "late" in torch_compat.get_buffer_table(other)
    assert [torch_compat.is_persistent(other, name) for name in ("running_mean", "late")] == [True, False]
    assert torch_compat.get_parameter_table(other)["weight"] is norm.weight
    torch_compat.set_parameter_table(shallow := copy.copy(norm), {})
    assert (len(list(shallow.parameters())), len(list(norm.parameters()))) == (0, 2)
    norm.register_forward_hook(print)
    assert torch_compat.list_module_hooks(norm) == [print]
    assert [hook for table in torch_compat.get_forward_hook_tables(norm) for hook in table.values()] == [print]
    optimizer = torch.optim.SGD(norm.parameters())
    assert (torch_compat.supports_step_hooks(optimizer), torch_compat.has_step_hooks(optimizer)) == (True, False)
    optimizer.register_step_post_hook(print)
    assert torch_compat.has_step_hooks(optimizer)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    torch_compat.load_optimizer_state(optimizer, optimizer.state_dict())
    framework_compat.allow_scheduler_step(optimizer)
    scheduler.step()  # Its warning would be an error here.


@pytest.mark.slow
@pytest.mark.core
def test_compiler():
    module = nn.Linear(2, 2)
    compiled = torch.compile(module, backend="eager")
    assert torch_compat.is_compiler_loaded()
    assert (torch_compat.get_uncompiled(compiled), torch_compat.get_uncompiled(module)) == (module, None)
    assert [torch_compat.remove_wrapper_names(name) for name, _ in compiled.named_parameters()] == ["weight", "bias"]
    assert (torch_compat.is_compiled(compiled), torch_compat.is_compiled(module)) == (True, False)
    module.compile(backend="eager")
    assert torch_compat.is_compiled(module)
    assert torch_compat.is_compiler_wrapper(torch.compile(flatten_gradient, backend="eager"))
    assert not torch_compat.is_compiler_wrapper(flatten_gradient)
    assert issubclass(torch_compat.BackendCompilerFailed, Exception)


def flatten_gradient(module):
    return torch.cat([p.grad.flatten() for p in module.parameters()])


@pytest.mark.slow
@pytest.mark.core
def test_gradient_scaler():
    module, scaler = nn.Linear(1, 1), torch.amp.GradScaler("cpu", init_scale=4)
    optimizer, weight = torch.optim.SGD(module.parameters(), 1), module.weight.item()
    scaler.scale(module(torch.ones(1))).backward()
    assert framework_compat.get_inverse_scale(scaler) == 0.25
    assert not framework_compat.is_unscaled(scaler, [optimizer])
    for _ in range(2):
        assert not framework_compat.unscale_gradients(scaler, optimizer, allow_float16=False)
    assert framework_compat.is_unscaled(scaler, [optimizer])
    assert flatten_gradient(module).tolist() == [1, 1]
    framework_compat.report_overflow(scaler, optimizer)
    scaler.step(optimizer)
    scaler.update()
    assert (module.weight.item(), scaler.get_scale()) == (weight, 2)
    scaler.unscale_(optimizer)
    framework_compat.forget_unscaling(scaler, optimizer)
    assert not framework_compat.is_unscaled(scaler, [optimizer])
    assert getattr(torch.optim.SGD(module.parameters(), fused=True), framework_compat.FUSED_FLAG)


@pytest.fixture
def world():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.core
def test_process_groups(world):
    from torch.distributed.tensor import distribute_tensor, init_device_mesh

    timeout = timedelta(seconds=scale_timeout(60))
    assert set(torch_compat.list_timeouts(dist.new_group([0], timeout))) == {timeout}
    torch_compat.get_store(None).set("key", "value")
    assert torch_compat.get_store(None).get("key") == b"value"
    assert isinstance(torch_compat.get_store(world), dist.Store)
    options = torch_compat.make_gloo_options([dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")], timeout)
    torch_compat.set_timeout(options, 2 * timeout)
    group, out = dist.ProcessGroupGloo(dist.HashStore(), 0, 1, options), torch.zeros(2)
    assert group.options._timeout == 2 * timeout
    torch_compat.start_allgather(group, out, torch.ones(2)).wait()
    assert out.tolist() == [1, 1]
    with pytest.raises(RuntimeError, match=r"[cC]oalesc"):  # Only NCCL has it, and the `cuda` tier runs that.
        torch_compat.start_as_one_operation(torch_compat.get_backend(world, torch.device("cpu")), list)
    sharded = distribute_tensor(out, init_device_mesh("cpu", (1,)))
    assert torch_compat.is_dtensor(sharded)
    assert type(torch_compat.to_local(sharded)) is torch.Tensor
    torch_compat.copy_whole(sharded, torch.arange(2.0))
    assert torch_compat.to_whole(sharded).tolist() == [0, 1]


@pytest.mark.slow
@pytest.mark.core
def test_ddp(world):
    from torch.distributed._composable.replicate import replicate
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

    module, running = nn.BatchNorm1d(2), []
    wrapper = DistributedDataParallel(module, static_graph=True)
    module.register_forward_pre_hook(lambda *_: running.append(framework_compat.get_running_ddp()))
    framework_compat.set_ddp_group(wrapper, group := dist.new_group([0]))
    assert wrapper.process_group is group
    assert (framework_compat.awaits_static_graph(wrapper), framework_compat.has_comm_hook(wrapper)) == (True, False)
    wrapper.register_comm_hook(world, allreduce_hook)
    wrapper(torch.randn(3, 2)).sum().backward()
    assert (framework_compat.awaits_static_graph(wrapper), framework_compat.has_comm_hook(wrapper)) == (False, True)
    assert (running, framework_compat.get_running_ddp()) == ([wrapper], None)
    framework_compat.broadcast_ddp_buffers(wrapper)
    assert module.num_batches_tracked == 1
    replicated = replicate(nn.Linear(2, 2))
    assert framework_compat.find_hidden_ddp(module) is None
    assert isinstance(framework_compat.find_hidden_ddp(replicated), DistributedDataParallel)
    assert [framework_compat.set_hidden_ddp_sync(replicated, enabled=False) for _ in range(2)] == [True, False]


@pytest.mark.slow
@pytest.mark.core
def test_checkpoints_and_fsdp1():
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
    from torch.distributed.fsdp._flat_param import FlatParameter

    module, seen = nn.Linear(1, 1), []
    optimizer = torch.optim.Adam(module.parameters())
    optimizer.register_step_pre_hook(lambda *_: seen.append(framework_compat.is_creating_state(optimizer)))
    get_optimizer_state_dict(module, optimizer)
    optimizer.step()
    assert seen == [True, False]
    assert framework_compat.is_fsdp1_parameter(FlatParameter(torch.zeros(1)))
    assert not framework_compat.is_fsdp1_parameter(module.weight)


@pytest.mark.slow
def test_transformers(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(num_hidden_layers=1, hidden_size=8, num_attention_heads=1, vocab_size=9)
    torch_compat.set_attention(config, "eager")
    model = transformers.LlamaForCausalLM(config)
    assert model(torch.zeros(1, 2).long(), output_attentions=True).attentions  # Only "eager" returns them.
    assert torch_compat.supports_custom_attention(model)
    torch_compat.reset_kernels(config)
    assert (config._attn_implementation, config._experts_implementation) == (None, None)
    trainer = transformers.Trainer(model, transformers.TrainingArguments(str(tmp_path), use_cpu=True))
    assert framework_compat.get_output_folder(trainer, None) == str(tmp_path)
    for name in (
        framework_compat.LOG_SAVE_EVALUATE,
        framework_compat.SAVE_CHECKPOINT,
        framework_compat.LOAD_BEST_MODEL,
        framework_compat.RUN_EPOCH,
    ):
        assert callable(getattr(trainer, name))


@pytest.mark.slow
def test_total_loss_of_trainer(tmp_path):
    transformers = pytest.importorskip("transformers")

    class Model(nn.Linear):
        def forward(self, x):
            return {"loss": 0 * super().forward(x).sum() + 3}

    class Scaling(transformers.TrainerCallback):
        def on_step_end(self, _args, state, _control, **_):
            if state.global_step == 3:  # The losses of two steps have been logged, and that of the third has not.
                framework_compat.set_unlogged_loss(trainer, 6)
                framework_compat.scale_total_loss(trainer, 2)

    arguments = transformers.TrainingArguments(
        str(tmp_path), use_cpu=True, max_steps=3, logging_steps=2, save_strategy="no", dataloader_pin_memory=False
    )
    trainer = transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"x": [1.0]}], callbacks=[Scaling()])
    assert trainer.train().training_loss == pytest.approx(8)
    assert callable(getattr(trainer, framework_compat.COUNT_INPUT_TOKENS))


@pytest.mark.slow
def test_datasets():
    datasets = pytest.importorskip("datasets")
    first, second = (datasets.Dataset.from_dict({"x": [value]}) for value in (1, 2))
    assert torch_compat.get_fingerprint(first) != torch_compat.get_fingerprint(second)
    stream = first.to_iterable_dataset()
    assert [framework_compat.is_shuffled_stream(x) for x in (first, stream, stream.shuffle().map(dict))] == [
        False,
        False,
        True,
    ]


@pytest.mark.slow
def test_lightning():
    lightning = pytest.importorskip("lightning.pytorch")
    callback = lightning.callbacks.StochasticWeightAveraging(0.1)
    assert framework_compat.find_averaged_model(callback) is None
    callback.setup(lightning.Trainer(accelerator="cpu", logger=False), lightning.LightningModule(), "fit")
    assert isinstance(framework_compat.find_averaged_model(callback), lightning.LightningModule)


@pytest.mark.parametrize("is_older_torch", [False, True])
def test_mode_stays_active_inside_a_function_that_is_called_without_override(is_older_torch, monkeypatch):
    if is_older_torch:
        monkeypatch.delattr(torch.overrides, "redispatch_function", raising=False)
    seen = []

    class Recording(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            if func is not torch.autograd.backward:
                return func(*args, **(kwargs or {}))
            with self:
                return torch_compat.call_without_override(func, types, args, kwargs or {})

    x = torch.ones(2, requires_grad=True)
    x.register_hook(torch.neg)
    loss = x.sum()
    with Recording():
        torch.autograd.backward(loss)
    assert x.grad.tolist() == [-1, -1]
    assert torch.neg in seen


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_lightning_loops(tmp_path):
    lightning = pytest.importorskip("lightning.pytorch")
    from lightning.pytorch.demos.boring_classes import BoringModel

    class Module(BoringModel):
        def on_train_batch_end(self, _outputs, _batch, index):
            self.log("index", float(index), on_step=False, on_epoch=True)
            self.log("of step", float(index))
            assert framework_compat.get_step_metrics(trainer)["of step"] == index
            assert not framework_compat.get_logger_connector(trainer).should_update_logs
            seen.append((framework_compat.is_accumulating(loop), framework_compat.has_read_all_batches(loop)))

        def on_train_epoch_end(self):
            seen.append(framework_compat.get_epoch_metrics(trainer)["index"].item())
            assert framework_compat.prepare_transfer(trainer.lightning_module, "batch") == "batch"
            assert framework_compat.call_training_step(self, lambda: self._current_fx_name) == "training_step"
            assert framework_compat.get_loaders(trainer.fit_loop).flattened == [trainer.train_dataloader]
            framework_compat.restart_loaders(trainer.fit_loop)
            framework_compat.discard_epoch_metrics(trainer)
            assert not framework_compat.get_epoch_metrics(trainer)

    limits = {"max_epochs": 1, "limit_train_batches": 2, "limit_val_batches": 0, "accumulate_grad_batches": 2}
    trainer = lightning.Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, **limits)
    loop, seen = trainer.fit_loop.epoch_loop, []
    trainer.fit(Module())
    assert seen == [(True, False), (False, True), 0.5]
    framework_compat.count_logged_step(loop)
    assert loop.on_save_checkpoint()["_batches_that_stepped"] == 2
    with framework_compat.in_validation_mode(loop.val_loop):
        assert not trainer.lightning_module.training
    assert trainer.lightning_module.training
    callback = lightning.callbacks.ModelCheckpoint(tmp_path, "best", "loss")
    framework_compat.save_as_best(callback, trainer, {"loss": torch.tensor(0.5)})
    assert (callback.best_model_path, callback.best_model_score) == (str(*tmp_path.glob("best.ckpt")), 0.5)
