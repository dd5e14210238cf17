"""`--backup`, and the commands that read from its address."""

import math
import os
import shutil
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from s3_server import SECRET, serving_s3
from site_launcher import Launcher
from site_threads import RelayCoordinator, wait_until
from time_limits import scale_timeout

import anabranch
from anabranch.backup import Bucket
from anabranch.cli.main import main
from anabranch.errors import Interrupted
from anabranch.training import journal
from anabranch.training.run_directory import RunDirectory

pytestmark = pytest.mark.slow
TRAIN = "train --model mlp:64-16-10 --max-steps 30 --threads 1"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def run(command):
    return main(command.split())


def hash_weights(path):
    return RunDirectory(Path(path)).read_summary()["weights_sha256"]


@pytest.mark.parametrize(("model", "workers"), [("mlp", 1), ("mlp", 16), ("dbn:64-16", 3)])
def test_same_call_resumes_exactly_on_an_empty_disk(model, workers, monkeypatch):
    monkeypatch.setattr(journal, "MIN_INTERRUPT_SECONDS", math.inf)  # A busy machine would stop within the epoch.

    def fit(**options):
        return anabranch.fit(model, "digits", epochs=3, workers=workers, progress=False, **options)

    with pytest.raises(Interrupted):
        fit(out="run", backup="bucket", on_epoch=lambda _: signal.raise_signal(signal.SIGTERM))
    shutil.rmtree("run")
    epochs = []
    fit(out="run", backup="bucket", on_epoch=lambda epoch: epochs.append(epoch.number))
    assert epochs[0] == 3
    assert hash_weights("run") == fit().summary["weights_sha256"]


def test_readers_and_a_rollback_need_only_the_address(tmp_path, capsys):
    url = (tmp_path / "bucket").as_uri()
    assert run(f"{TRAIN} --keep-every 10 --backup {url}") == 0
    weights = hash_weights("runs/bucket")
    shutil.rmtree("runs")
    assert run(f"export {url}") == run("evaluate bucket") == 0
    assert [path.name for path in Path("cache").rglob("*.safetensors")] == ["model.safetensors"]
    assert run(f"export {url}:10") == run(f"train --init-from {url}:20 --max-steps 1 --out next") == 0
    assert {*map(str, Path().glob("exported*"))} == {"exported.safetensors", "exported-10.safetensors"}
    assert RunDirectory(Path("next")).read_config().model.model == "mlp:64-16-10"
    assert run(f"export {url}:11") == run(f"{TRAIN} --backup {url} --overwrite") == 2
    assert "steps are 10, 20" in " ".join(capsys.readouterr().err.split())
    assert run(f"{TRAIN} --backup {url} --out same") == 0
    assert run(f"train --resume lower:10 --backup {url} --learning-rate 0.001") == 0
    assert run(f"train --resume again --backup {url}") == 0
    assert weights == hash_weights("same") != hash_weights("lower") == hash_weights("again")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (f"{TRAIN} --backup gs://bucket", "pip install gcsfs"),
        (f"{TRAIN} --backup nothing://bucket", "no protocol"),
        (f"{TRAIN} --backup memory://user:hunter2@bucket", "no password"),
        (f"{TRAIN} --init-from memory://bucket?key=hunter2", "no password"),
        (f"{TRAIN} --backup run/copy --out run", "lost together"),
        (f"{TRAIN} --backup {os.devnull}/x", "Cannot write to"),
        ("simulate --backup x", "makes no backups"),
        ("sample memory://empty", "No backup found"),
    ],
)
def test_mistake_is_named_before_anything_is_written(command, message, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    assert run(command) != 0
    text = " ".join("".join(capsys.readouterr()).split())
    assert message in text
    assert "hunter2" not in text
    assert not list(Path().glob("run*"))


def test_refused_download_is_removed_so_that_another_address_works(capsys):
    assert run(f"{TRAIN} --out first --backup bucket") == 0
    other = f"{TRAIN} --model mlp:64-8-10 --out second"
    assert run(f"{other} --backup bucket") == 2
    assert "only --backup must change" in " ".join(capsys.readouterr().err.split())
    assert run(f"{other} --backup elsewhere") == 0
    assert run(f"{other} --out first --backup bucket") == 2
    assert hash_weights("first") != hash_weights("second")


@pytest.mark.parametrize("is_stored_as_typed", [False, True])
def test_resume_from_another_folder_keeps_the_address(is_stored_as_typed, monkeypatch, tmp_path):
    assert run(f"{TRAIN} --out runs/a --backup disk/job") == 0
    folder = RunDirectory(tmp_path / "runs/a")
    if is_stored_as_typed:  # by release 0.5
        folder.write_config(folder.read_config().with_options(backup="disk/job"))
    Path("elsewhere").mkdir()
    monkeypatch.chdir("elsewhere")
    assert run("train --resume ../runs/a --max-steps 40") == 0
    assert Bucket("../disk/job/run").read_last_upload().step == 40
    assert folder.read_config().run.backup == str(tmp_path / "disk/job")
    assert not list(Path().iterdir())


@pytest.mark.parametrize("command", ["train --resume runs/a", f"{TRAIN} --out runs/a --auto-resume", "fit"])
def test_backup_that_has_moved_with_its_run_is_found(command, monkeypatch, tmp_path, capsys):
    def fit(**options):
        anabranch.fit("mlp:64-16-10", "digits", out="runs/a", progress=False, **options)

    Path("project").mkdir()
    monkeypatch.chdir("project")
    if command == "fit":
        fit(max_steps=30, backup="disk/job")
    else:
        assert run(f"{TRAIN} --out runs/a --backup disk/job") == 0
    monkeypatch.chdir(tmp_path)
    monkeypatch.chdir(Path("project").rename("moved"))
    if command == "fit":
        with pytest.warns(UserWarning, match="no longer has the backups"):
            fit(max_steps=40, resume=True)
    else:
        assert run(f"{command} --max-steps 40") == 0
        assert "no longer has the backups" in " ".join(capsys.readouterr().err.split())
    assert Bucket("disk/job/run").read_last_upload().step == 40
    assert RunDirectory(Path("runs/a")).read_config().run.backup == str(tmp_path / "moved/disk/job")
    assert not (tmp_path / "project").exists()


def test_copied_run_keeps_its_address_and_names_the_copy_of_its_backup(tmp_path, capsys):
    assert run(f"{TRAIN} --out project/run --backup project/disk") == 0
    shutil.copytree("project", "copy")
    assert run("train --resume copy/run --max-steps 40") == 0
    assert f"pass --backup {tmp_path / 'copy/disk'}" in " ".join(capsys.readouterr().err.split())
    assert [Bucket(f"{name}/disk/run").read_last_upload().step for name in ("project", "copy")] == [40, 30]


def test_moved_run_ignores_a_folder_with_the_backups_of_another_run():
    for name in ("project", "other"):
        assert run(f"{TRAIN} --out {name}/run --backup {name}/disk") == 0
    Path("project/run").rename("other/moved")
    shutil.rmtree("project/disk")
    assert run("train --resume other/moved --max-steps 40") == 0
    assert [Bucket(f"{name}/disk/run").read_last_upload().step for name in ("project", "other")] == [40, 30]


def test_repeated_call_says_that_it_trains_nothing(capsys):
    for says_so in (False, True):
        anabranch.fit("mlp", "digits", epochs=1, out="run", backup="bucket")
        assert ("had already finished" in "".join(capsys.readouterr())) == says_so


def write_tokenizer(text):
    import tokenizers
    import transformers

    words = sorted({"?", *text.split()})
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "?"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=inner).save_pretrained("words")
    Path("book.txt").write_text(text)


def test_model_from_a_folder_is_exported_without_it():
    import transformers

    write_tokenizer("the river splits and joins again " * 50)
    sizes = {"n_layer": 1, "n_embd": 8, "n_head": 1, "vocab_size": 8, "bos_token_id": 0, "eos_token_id": 0}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).save_pretrained("words")
    assert run("train book.txt --model hf:words,context=8 --max-steps 2 --out run --backup bucket") == 0
    assert run("export run") == 0
    shutil.rmtree("words")
    assert run("export bucket") == run("sample bucket --prompt river") == 0
    assert Path("exported/model.safetensors").read_bytes() == Path("run/exported/model.safetensors").read_bytes()


@pytest.mark.processes
def test_job_outlives_its_sites_their_disks_and_its_coordinator(tmp_path, capsys):
    import transformers

    write_tokenizer("the river splits and joins again " * 500)
    with ExitStack() as stack:
        url = f"{stack.enter_context(serving_s3())}/job"
        assert run(f"{TRAIN} --backup s3://mistyped/job") != 0
        assert "bucket does not exist" in " ".join(capsys.readouterr().err.split())
        stack.callback((relay := RelayCoordinator(tmp_path)).stop)
        launcher = Launcher(tmp_path, stack)
        tokens = {name: relay.invite_by_file(name)["token_file"] for name in "ab"}
        own = f"book.txt --join {relay.address} --tokenizer words --backup {url} --keep-every 40 --threads 1"
        model = "transformer:layers=1,hidden=32,vocabulary=8,sequence_length=8"
        job = f"--model {model} --max-steps 200 --learning-rate 0.01 --min-sites 2 --out runs/a"

        def start():
            first = launcher.start("a", *f"train {own} {job} --token-file {tokens['a']}".split())
            return [first, launcher.start("b", *f"join {tokens['b']} {own}".split(), processes=2)]

        sites = start()
        wait_until(
            lambda: Path("runs/b/checkpoints/000001").exists() and Path("runs/a/checkpoints/000001").exists(), 120
        )
        relay.stop()
        wait_until(lambda: all(Bucket(url).for_site(name).list_backups().manifests for name in "ab"))
        for process in (sites[0], *psutil.Process(sites[1].pid).children(), sites[1]):
            process.kill()
        assert all(site.wait() for site in sites)
        shutil.rmtree("runs")
        shutil.rmtree("words")
        assert run(f"export {url}/b --out early") == 0
        relay.start()
        assert [site.wait(scale_timeout(120)) for site in start()] == [0, 0], launcher.read("a") + launcher.read("b")
        assert all("Downloading the backup of step" in launcher.read(name) for name in "ab")
        assert hash_weights("runs/a") == hash_weights("runs/b")
        assert run(f"export {url}") == 0
    assert not any(SECRET.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    tokenizer = transformers.AutoTokenizer.from_pretrained("exported")
    logits = transformers.AutoModelForCausalLM.from_pretrained("exported")(
        tokenizer.encode("the river", return_tensors="pt")
    )
    assert tokenizer.decode(logits.logits[0, -1].argmax()) == "splits"
