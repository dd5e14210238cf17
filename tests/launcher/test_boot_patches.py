"""What the launcher changes in each Python process of its command: its files in a check, its seeds and its uploads."""

import json
import re
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from anabranch import __version__
from anabranch.hosted.site import HostedSite
from anabranch.launcher.command import Command

pytestmark = [pytest.mark.processes, pytest.mark.skipif(sys.platform == "win32", reason="uses links and forks")]

BEGIN = "Path(json.loads(os.environ['ANABRANCH_HOSTED'])['receipts'], 'joined').touch()"


def run(folder, program, **settings):
    """Run `program` in `folder` as the launcher would, and return its output."""
    folder.mkdir(exist_ok=True)
    (folder / "script.py").write_text(f"import json, os, sys\nfrom pathlib import Path\n{program}")
    hosted = HostedSite(__version__, "", str(folder), "", "run", **settings)
    log = folder.parent / "output.log"
    with log.open("wb") as output:
        words = [sys.executable, "script.py"]
        with closing(
            Command(words, hosted, {"HF_ENDPOINT": "http://127.0.0.1:9", "HF_TOKEN": ""}, output, folder)
        ) as x:
            while (code := x.poll()) is None:
                time.sleep(0.02)
            x.hosted.delete_leftovers()
    assert code == 0, log.read_text()
    return log.read_text()


def list_files(folder):
    return {path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*")}


@pytest.fixture
def results(tmp_path):
    (tmp_path / "results/old").mkdir(parents=True)
    for name in ("a.txt", "b.txt", "old/c.txt"):
        (tmp_path / "results" / name).write_text("old")
    return tmp_path / "results"


@pytest.mark.parametrize(
    "change",
    [
        "a.write_text('new'); assert a.read_text() == 'new'",
        "print('new', file=a.open('a'), end='', flush=True); assert a.read_text() == 'oldnew'",
        "os.write(os.open(a, os.O_RDWR), b'n'); assert a.read_text() == 'nld'; os.truncate(b, 0); b.touch()",
        "a.unlink(); a.open('x').close(); assert a.read_text() == ''",
        "shutil.rmtree(old); old.mkdir(); (old / 'd.txt').write_text('new')",
        "(old / 'd').write_text('new'); (old / 'd').replace(a); assert a.read_text() == 'new'; shutil.copy2(a, b)",
        "old.rename(a.parent / 'moved'); old.mkdir(); b.rename(a); assert (a.parent / 'moved/c.txt').read_text()",
        "import subprocess; subprocess.run([sys.executable, '-c', f'open({str(a)!r}, \"w\")'], check=True)",
        "import io, contextlib\nwith contextlib.suppress(PermissionError): io.FileIO(a, 'w')",
        "import anabranch_files, numpy; anabranch_files._MAX_COPIED_BYTES = 1; numpy.memmap(a)[0] = 0",
        "import torch, safetensors.torch as s; x = torch.ones(1); torch.save(x, f=a); s.save_file({'x': x}, b)\n"
        "assert torch.load(a) == 1; torch.export.save(torch.export.export(torch.nn.ReLU(), (x,)), old / 'c.txt')",
        f"{BEGIN}; (old / 'new').mkdir(); (old / 'new/d').touch(); (old / 'new').rename(old / 'checkpoint')",
    ],
)
def test_check_leaves_no_trace_beside_its_folder(change, results):
    before = list_files(results)
    names = "import shutil\na, b, old = (Path('../results', x) for x in ('a.txt', 'b.txt', 'old'))"
    run(results.parent / "code", f"{names}\n{change}", check="result")
    assert list_files(results) == before


def test_check_keeps_caches_and_what_was_prepared_before_the_training(results):
    (results / "cache.json").write_text("old")
    program = f"os.chdir('../results'); open('data', 'w'); open('a.txt', 'a'); {BEGIN}; open('cache.json', 'w')"
    run(results.parent / "code", program, check="result")
    assert [(results / name).read_text() for name in ("data", "cache.json", "a.txt")] == ["", "", "old"]


CHILDREN = """
import multiprocessing, random, subprocess, numpy.random
def draw():
    print(random.random(), numpy.random.rand(), flush=True)
if __name__ == "__main__" and sys.argv[1:]:
    draw()
elif __name__ == "__main__":
    for method in ["spawn", "forkserver", "fork"] * 2:
        (child := multiprocessing.get_context(method).Process(target=draw)).start()
        child.join()
    for rank in "001":
        subprocess.run([sys.executable, __file__, "child"], env=os.environ | {"LOCAL_RANK": rank})
    draw()
"""


def test_children_have_seeds_of_their_own_that_are_equal_at_all_sites_but_a_rank_has_the_jobs(tmp_path):
    first, second = (run(tmp_path / name, CHILDREN, seed=7).splitlines() for name in ("east", "west"))
    assert first == second
    assert len(set(" ".join(first[:-1]).split())) == 2 * 9
    assert first[-1] == first[-2]


def test_replaced_functions_can_be_pickled(tmp_path):
    (tmp_path / "snapshot").write_text(json.dumps({"folder": str(tmp_path), "order": ["a"], "code": {}}))
    program = """
import pickle, torch, safetensors.torch, huggingface_hub.file_download
from torch.nn.utils import clip_grad_norm_
for each in (open, os.remove, os.replace, os.listdir, os.mkdir, torch.save, clip_grad_norm_, torch.autograd.grad,
             safetensors.serialize_file, safetensors.torch.save_file, huggingface_hub.get_hf_file_metadata):
    assert pickle.loads(pickle.dumps(each)) is each
"""
    run(tmp_path / "check", program, check="result", snapshot=str(tmp_path / "snapshot"))
    run(tmp_path / "resumed", program, attempt=str(tmp_path / "attempt"))


def test_uploads_and_trackers_of_a_friend_seem_to_work_without_a_hub_a_login_or_tensorboard(tmp_path):
    program = """
sys.modules["tensorboard"] = None
import accelerate, datasets, huggingface_hub as hub, transformers
from torch.utils.tensorboard import SummaryWriter
hub.login(None)
name = hub.get_full_repo_name("model")
model = transformers.GPT2Model(transformers.GPT2Config(n_layer=1, n_embd=4, n_head=1, vocab_size=4))
model.push_to_hub(name)
model.save_pretrained("saved", push_to_hub=True)
datasets.Dataset.from_dict({"x": [1]}).push_to_hub(name)
hub.upload_folder(repo_id=name, folder_path="saved", run_as_future=True).result().commit_url
with SummaryWriter("logs") as writer:
    writer.add_scalar("loss", 1.0)
accelerator = accelerate.Accelerator(log_with="tensorboard", project_dir="logs")
accelerator.init_trackers("run")
accelerator.log({"loss": 1.0})
"""
    assert run(tmp_path / "friend", program).count("Only the host publishes") == 1
    assert (tmp_path / "friend/saved/model.safetensors").exists()
    assert not any(Path(tmp_path, "friend/logs").iterdir())


def test_neither_a_filter_nor_an_unused_old_trainer_nor_compiling_is_in_the_way(tmp_path):
    (tmp_path / "code/transformers").mkdir(parents=True)
    (tmp_path / "code/transformers/__init__.py").write_text("__version__ = '4.56.2'")
    (tmp_path / "code/transformers/trainer.py").write_text("class Trainer:\n def train(self): ...")
    program = """
import contextlib, warnings, torch, transformers.trainer, anabranch.utils.notices
warnings.simplefilter("ignore")
anabranch.utils.notices.notice("A step was not saved.")
torch.compile(lambda x: x * len(os.environ.get("HF_ENDPOINT")), fullgraph=True, backend="eager")(torch.ones(1))
with contextlib.suppress(SystemExit):
    transformers.trainer.Trainer().train()
"""
    assert re.search(
        r"(?s)note: A step was not saved.*needs transformers 5.3", run(tmp_path / "code", program, check="result")
    )
