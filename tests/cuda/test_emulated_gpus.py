"""Torch's CUDA build, its allocators and its NCCL backend, on GPUs that are emulated in host memory (`.ci/cuda`)."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from site_threads import Coordinator, RelayCoordinator, wait_until
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.hosted.fingerprint import Fingerprint, compare_fingerprints
from anabranch.launcher.check import run_check
from anabranch.strategies.registry import catalogue

HERE = Path(__file__).parent
ENVIRONMENT = os.environ.get("ANABRANCH_CUDA_ENV")
DTYPES = pytest.mark.parametrize("dtype", ["float32", "bfloat16", "mixed"])

pytestmark = [
    pytest.mark.cuda,
    pytest.mark.skipif(not ENVIRONMENT, reason="run .ci/cuda"),
    pytest.mark.timeout(func_only=True),  # The installation has a limit of its own.
]


@pytest.fixture(scope="module", autouse=True)
def _install_environment():
    subprocess.run([HERE.parents[1] / ".ci/cuda", "--install"], check=True, timeout=scale_timeout(1800))


def make_environment(**variables):
    paths = os.pathsep.join(map(str, (HERE / "emulator", HERE.parents[1] / "src")))
    emulation = {"LD_PRELOAD": f"{ENVIRONMENT}/libcuda.so.1", "PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
    return os.environ | emulation | variables


def launch(ranks, script, *arguments, **variables):
    rendezvous = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    command = [f"{ENVIRONMENT}/bin/torchrun", "--nproc-per-node", str(ranks), *rendezvous, HERE / script, *arguments]
    command = ["timeout", str(scale_timeout(280)), *map(str, command)]  # torchrun passes this signal on to its ranks
    done = subprocess.run(command, env=make_environment(**variables), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "kernel was launched and did nothing" not in done.stderr, done.stderr
    return done.stdout


def run_scenarios(folder, ranks, names):
    launch(ranks, "scenarios.py", folder, *names)
    return {name: json.loads((folder / f"{name}-0.json").read_text()) for name in names}


class PairResults(dict):
    """The results of two ranks, by scenario.

    Each group is launched on first use, because one launch of all scenarios can exceed a test's time limit.
    """

    GROUPS = (
        ["float32_costs"],
        ["bfloat16_costs", "mixed_costs"],
        ["strategies"],
        ["half_precision", "sharded_half_precision", "layouts", "shared_gpu"],
        ["fitting", "sharded_checkpoint", "recurrent"],
        ["tuned_recipe"],
        ["sharded_muon", "sharded_evaluation"],
    )

    def __init__(self, folder):
        self._folder, self._launched = folder, []

    def __missing__(self, name):
        [group] = [group for group in self.GROUPS if name in group]
        assert group not in self._launched, "the launch failed in an earlier test"
        self._launched.append(group)
        self.update(run_scenarios(self._folder, 2, group))
        return self[name]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    return PairResults(tmp_path_factory.mktemp("pair"))


def find_peak(counts):
    return max(phase["peak"] for phase in counts.values())


@DTYPES
@pytest.mark.parametrize("strategy", ["allreduce", "diloco"])
def test_ordinary_step_neither_waits_nor_copies(pair, strategy, dtype):
    step = pair[f"{dtype}_costs"][strategy]["step"]
    assert (step["waits"], step["copied"]) == (0, 0)


@DTYPES
def test_allreduce_costs_no_more_than_ddp(pair, dtype):
    ours, ddp = (pair[f"{dtype}_costs"][name] for name in ("allreduce", "ddp"))
    assert 1 <= ours["step"]["sent"] <= 1.05 * ddp["step"]["sent"]
    assert find_peak(ours) <= ddp["step"]["peak"]


def test_nothing_model_sized_passes_through_the_host(pair):
    for strategy, counts in pair["float32_costs"].items():
        copied = sum(counts[phase]["copied"] for phase in ("start", "steps", "step", "finish"))
        assert (copied > 1) if "offload" in strategy else (copied < 0.3 if strategy == "demo" else copied < 0.01)


@pytest.mark.parametrize(
    ("strategy", "dtype", "copies"),
    [
        ("diloco", "float32", 2.25),
        ("diloco", "bfloat16", 3.25),
        ("diloco --offload", "float32", 0.25),
        ("diloco --offload", "bfloat16", 0.25),
    ],
)
def test_float32_copies_beyond_a_plain_loop(pair, strategy, dtype, copies):
    extra = find_peak(pair[f"{dtype}_costs"][strategy]) - find_peak(pair[f"{dtype}_costs"]["plain"])
    assert extra * getattr(torch, dtype).itemsize / 4 <= copies


@pytest.mark.parametrize("strategy", ["allreduce", "diloco --every 100", "diloco --every 101"])  # the last with FSDP
def test_fit_starts_through_nccl_and_its_steps_do_not_wait(pair, strategy):
    short, long = (pair["fitting"][f"{strategy}, {steps}"] for steps in (5, 10))
    assert short["start"][0]["copied"] < 0.5  # the data
    assert long["rest"]["waits"] == short["rest"]["waits"]


def test_chunked_loss_and_muon_equal_their_cpu_results(pair):
    assert pair["tuned_recipe"]["adamw"] < 1e-3
    assert 0 < pair["tuned_recipe"]["muon"] < 0.05  # A GPU orthogonalizes in bfloat16.


def test_state_of_a_sharded_model_is_saved_from_the_host(pair):
    assert pair["sharded_checkpoint"]["shards"] < 0.25
    assert pair["sharded_checkpoint"]["difference"] == 0


def test_streaming_diloco_offloads_only_on_request(pair):
    kept, offloaded = (find_peak(pair["float32_costs"][f"streaming-diloco{x}"]) for x in ("", " --offload"))
    assert kept - offloaded > 1.9


def check_strategies(differences):
    for name, difference in differences.items():
        assert difference < (1e-6 if "1bit" in name else 1e-12), name  # Its float32 scale is summed in another order.


def test_every_strategy_and_codec_equals_its_cpu_result(pair):
    assert set(pair["strategies"]) >= set(catalogue.SELF_CONTAINED)
    check_strategies(pair["strategies"])


def test_three_ranks_equal_their_cpu_result(tmp_path):
    results = run_scenarios(tmp_path, 3, ["strategies", "buckets"])
    check_strategies(results["strategies"])
    assert results["buckets"] == dict.fromkeys(["bf16", "int8", "fp4", "topk"], True)


def test_offloading_a_bfloat16_model_changes_only_the_rounding(pair):
    assert pair["half_precision"]["offload"] < 0.01


@pytest.mark.parametrize("case", ["bfloat16", "mixed", "scaled"])
def test_allreduce_in_half_precision_equals_ddp(pair, case):
    assert pair["half_precision"][case] == 0


def test_allreduce_keeps_sharded_weights_in_their_dtype(pair):
    assert pair["sharded_half_precision"] == ["torch.bfloat16"]


def test_fit_packs_the_weights_of_recurrent_layers(pair):
    assert len(pair["recurrent"]["packed"]) > 8
    assert all(pair["recurrent"]["packed"])
    assert pair["recurrent"]["difference"] < 1e-5


def test_parameters_stay_aligned_and_cudnn_keeps_its_buffer(pair):
    assert pair["layouts"]["offsets"][:4] == [[0, 0]] * 4
    assert pair["layouts"]["lstm"]


def test_ranks_on_one_gpu_get_a_notice(pair):
    assert any("share a GPU" in message for message in pair["shared_gpu"])


def test_trainer_callbacks_equal_their_cpu_results(tmp_path):
    for device in ("cpu", "cuda"):
        launch(2, "trainers.py", tmp_path, device)
    cpu, gpu = (load_file(tmp_path / f"{device}.safetensors") for device in ("cpu", "cuda"))
    torch.testing.assert_close(gpu, cpu, rtol=0, atol=1e-6)
    assert all((weights - gpu["initial"]).norm() > 0.01 for name, weights in gpu.items() if name != "initial")


def test_sharded_command_equals_its_cpu_result(tmp_path):
    text = " ".join(f"{number} times {number} is {number**2}." for number in range(500))
    np.save(tmp_path / "tokens.npy", np.frombuffer(text.encode(), np.uint8).astype(np.uint16))
    command = ["train", str(tmp_path / "tokens.npy"), "--strategy", "diloco", "--every", "5", "--max-steps", "40"]
    command += ["--model", "transformer:layers=2,hidden=64,heads=4,vocabulary=256,sequence_length=64"]
    command += ["--batch-size", "8", "--workers", "2"]
    assert main([*command, "--out", str(tmp_path / "cpu")]) == 0
    sharded = ["--backend", "torch", "--model-parallel", "2", "--parallelism", "fsdp", "--device", "cuda"]
    launch(4, "emulator/emulated_anabranch.py", *command, *sharded, "--out", tmp_path / "cuda")
    cpu, gpu = (load_file(tmp_path / device / "model.safetensors") for device in ("cpu", "cuda"))
    cpu, gpu = (torch.cat([weights[name].flatten() for name in sorted(cpu)]) for weights in (cpu, gpu))
    assert (gpu - cpu).norm() < 1e-4 * cpu.norm()


def test_doctor_compares_with_ddp_and_fsdp(tmp_path):
    # The sites that it starts need the emulator too.
    (tmp_path / "sitecustomize.py").write_text("import sys\nif 'cuda' in sys.orig_argv:\n    import hostcuda\n")
    paths = f"{tmp_path}{os.pathsep}{make_environment()['PYTHONPATH']}"
    output = " ".join(launch(4, "emulator/emulated_anabranch.py", "doctor", "--width", "256", PYTHONPATH=paths).split())
    assert "with FSDP, Muon and int8" in output
    assert "Loops on cuda and cpu have trained with spread, auto and split batches, and end equal" in output
    assert "from that of two unsharded sites on the CPU" in output
    assert all(words in output for words in ("NCCL", "equals DDP", "on FSDP2", "MB with DDP", "No problems"))


def test_job_on_gpus_loses_a_site_and_gains_one(tmp_path):
    coordinator = Coordinator()

    def start_site(number):
        command = ["timeout", str(scale_timeout(200))]
        command += [f"{ENVIRONMENT}/bin/python", HERE / "scenarios.py", tmp_path, "joining_site"]
        return subprocess.Popen(command, env=make_environment(RANK=str(number), COORDINATOR=coordinator.address))

    with start_site(0) as stayer:
        assert start_site(1).wait() != 0
        assert start_site(2).wait() == stayer.wait() == 0
    stayed, joined = (json.loads((tmp_path / f"site-{number}.json").read_text()) for number in (0, 2))
    assert stayed["rounds"] == [["0", "1"], ["0"], ["0", "2"]]
    assert (joined["hashes"], joined["device"]) == (stayed["hashes"], "cuda")


def train_two_sites(folder, case, **variables):
    relay, sites = RelayCoordinator(folder), []
    for number in map(str, range(2)):
        command = ["timeout", str(scale_timeout(200)), f"{ENVIRONMENT}/bin/python", HERE / "scenarios.py"]
        job = {"COORDINATOR": relay.address, "TOKEN": relay.invite(number)["token"], "CASE": json.dumps(case)}
        environment = make_environment(RANK=number, **job, **variables)
        sites.append(subprocess.Popen([*command, folder, "early_site"], env=environment))
        with relay.watch() as hub:  # The order of the sites decides how a compressed mean is rounded.
            wait_until(lambda hub=hub: hub.job.members, 100)
    assert [site.wait() for site in sites] == [0, 0]
    relay.stop()
    return json.loads((folder / "site-0.json").read_text())


def test_sites_without_pinned_memory_reach_the_same_weights(tmp_path):
    case = ("float32", "allreduce", 0)
    pinned, ordinary = (train_two_sites(tmp_path, case, EARLY="1", PINNED_LIMIT=x) for x in ("999999999", "4096"))
    assert pinned["hashes"] == ordinary["hashes"]


def test_overlap_is_timed_by_the_gpu_and_not_by_the_launches(tmp_path):
    even, late = run_scenarios(tmp_path, 1, ["timed_overlap"])["timed_overlap"]
    assert (even, late) == pytest.approx((0.8, 0), abs=0.11)


@pytest.mark.parametrize("case", [("float32", "allreduce --compress int8", 1000), ("bfloat16", "allreduce", 0)])
def test_buckets_leave_a_gpu_during_the_backward_pass_without_waits_or_memory(case, tmp_path):
    early, late = (train_two_sites(tmp_path, case, EARLY=each) for each in ("1", ""))
    assert early["hashes"] == late["hashes"]
    for sent, kept in zip(early["steps"][2:], late["steps"][2:], strict=True):
        assert sent["copied"] - kept["copied"] == pytest.approx(1 if case[0] == "float32" else 0.5, abs=0.01)
        assert sent["waits"] <= kept["waits"]
        assert sent["peak"] <= kept["peak"] + 0.001  # The scale takes one block.


def test_planned_memory_covers_the_allocators_peak_without_much_excess(tmp_path):
    for name, run in run_scenarios(tmp_path, 2, ["planned_memory"])["planned_memory"].items():
        counted = sum(size for part, size in run["parts"].items() if part != "runtime and fragmentation")
        assert 0.95 < counted / run["peak"] < 1.4, name


def test_muon_under_fsdp_neither_waits_nor_copies(pair):
    short, long = pair["sharded_muon"]
    assert long["waits"] == short["waits"]
    assert long["copied"] - short["copied"] < 1000  # bytes of the batches and the losses


def test_sharded_evaluation_needs_no_more_memory_than_training(pair):
    for name, peaks in pair["sharded_evaluation"].items():
        assert peaks["evaluation"] <= peaks["training"], name


def test_waits_and_copies_of_a_round_do_not_grow_with_the_parameters(tmp_path):
    few, many = run_scenarios(tmp_path, 3, ["unequal_rounds"])["unequal_rounds"]
    assert few["waits"] == many["waits"]
    assert few["copies"] == many["copies"] == 2


def test_auto_keeps_its_state_on_the_host_if_the_gpu_is_short_of_memory(tmp_path):
    for runs in run_scenarios(tmp_path, 1, ["site_costs"])["site_costs"].values():
        host, exact, gpu = (max(step["peak"] for step in runs[name]["steps"]) for name in ("host", "exact", "gpu"))
        assert max(host, exact) <= 1.25 * runs["plain"]["peak"] < gpu
        copied = [step["copied"] for step in runs["host"]["steps"][1:9]]
        assert copied == pytest.approx([0, 0, 0.25, 0.5] * 2, abs=0.01)
        assert runs["host"]["weights"] == pytest.approx(runs["gpu"]["weights"], abs=1e-3)


def test_frozen_base_keeps_the_state_on_the_host_and_a_spill_shows_once_in_wsl(tmp_path):
    result = run_scenarios(tmp_path, 1, ["home_card"])["home_card"]
    assert result == {"offloads": [False, True], "spills": [False, False, True, False]}


@pytest.mark.parametrize(("options", "dtype"), [([], "bf16-mixed"), (["--dtype", "float32"], "float32")])
def test_new_site_on_a_gpu_chooses_its_precision(options, dtype, tmp_path):
    coordinator = Coordinator()
    site = f"train --model mlp --max-steps 4 --device auto --join {coordinator.address} --site a --out {tmp_path}/a"
    launch(1, "emulator/emulated_anabranch.py", *site.split(), *options)
    assert f'dtype = "{dtype}"' in (tmp_path / "a" / "config.toml").read_text()


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_check_lines_up_noise_and_needs_no_more_memory_than_the_program_alone(dtype, tmp_path):
    def run(*command):
        options = {"env": make_environment(), "cwd": tmp_path, "timeout": scale_timeout(200)}
        return subprocess.run(command, stdout=subprocess.PIPE, check=True, **options).stdout

    python = f"{ENVIRONMENT}/bin/python"
    loop = (python, HERE / "checked_loop.py", dtype)
    run(*loop, "alone")
    report = json.loads(run(python, "-m", "anabranch", "check", "--json", "--", *loop, "checked", "site"))
    assert (report["verdict"], report["has_noise"], report["is_complete"]) == ("same", True, True)
    alone, checked = (float((tmp_path / name).read_text()) for name in ("alone", "checked"))
    assert checked < alone + 0.25  # in units of the weights, of which a layer has a sixteenth


def test_fingerprint_on_a_gpu_matches_that_on_a_cpu_unless_the_program_differs(tmp_path):
    script = HERE.parent / "launcher/text_classifier.py"
    on_gpu = [f"{ENVIRONMENT}/bin/python", "-c", f"import hostcuda, runpy; runpy.run_path({str(script)!r})"]

    def take(command, **changes):
        environment = {"CHANGES": json.dumps({"dropout": 0.3, "crops": "global"} | changes)}
        if command is on_gpu:
            environment = make_environment(**environment)
            command = ["sh", "-c", 'PYTHONPATH="$PYTHONPATH:$0" exec "$@"', environment["PYTHONPATH"], *command]
        options = {"times_steps": False, "allows_other_steps": False, "folder": tmp_path, "environment": environment}
        settings = {"check": "fingerprint", "seed": 1, "hash_seed": "1"}
        return Fingerprint.parse(run_check(command, settings=settings, **options).fingerprint)

    host = take([sys.executable, str(script)])
    assert compare_fingerprints(host, take(on_gpu, device="cuda")) == ({}, [])
    assert "gradient" in compare_fingerprints(host, take(on_gpu, device="cuda", constant=1.2)).differences
