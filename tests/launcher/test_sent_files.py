"""The files that `host` offers, and those that it keeps back."""

import os
import sys
from pathlib import Path

import pytest

from anabranch.errors import UsageError
from anabranch.hosted.check_report import Accesses
from anabranch.launcher import sending
from anabranch.launcher.credentials import list_secret_arguments
from anabranch.launcher.paths import list_outside
from anabranch.launcher.sending import check_sent, choose_files, format_files
from anabranch.sites import Offer, Token

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="uses links")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "secret.txt").write_text("outside")
    (tmp_path / "job").mkdir()
    monkeypatch.chdir(tmp_path / "job")
    write("train.py", "helper.py", "job.yaml", "data/a.txt", "data/deep/b.txt", "nets/mine.py", "out/model.bin")
    return Path.cwd()


def write(*names, text="content"):
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def choose(command, sent=(), earlier=None, outputs=(), sends_nothing=False):
    shared = choose_files(command.split(), sent, earlier, outputs, sends_nothing=sends_nothing)
    assert Offer.parse(shared.offer.text) == shared.offer
    return shared


def list_names(*arguments, **options):
    return sorted(each.name for each in choose(*arguments, **options).offer.files)


@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("python train.py --lr 0.1", ["train.py"]),
        ("trl sft --config=job.yaml --dataset_name data", ["data/a.txt", "data/deep/b.txt", "job.yaml"]),
        ("tool files=data/a.txt,job.yaml", ["data/a.txt", "job.yaml"]),
        ("python -m nets.mine helper:make", ["helper.py", "nets/mine.py"]),
        ("./train.py", ["train.py"]),
        ("python train.py --output_dir out", ["train.py"]),
        ("python train.py --trainer.default_root_dir=out", ["train.py"]),
        ("python train.py ../secret.txt", ["train.py"]),
    ],
)
def test_offer_has_what_the_command_names_inside_its_folder(command, names):
    assert list_names(command) == names


def test_offered_command_has_no_path_of_this_machine(folder):
    write("venv/bin/python", "venv/pyvenv.cfg")
    for python in (sys.executable, "venv/bin/python"):
        offer = choose(f"{python} {folder}/train.py --data={folder}/data/a.txt").offer
        assert offer.command == [Path(python).name, "train.py", "--data=data/a.txt"]
        assert sorted(each.name for each in offer.files) == ["data/a.txt", "train.py"]


def test_hidden_files_keys_outputs_and_links_out_of_the_folder_stay_even_if_all_is_sent(folder, capsys):
    write(".env", ".git/config", "data/.cache/x", "west.token", "keys/tls/key.pem", "keys/tokens/a.json", "id_rsa")
    write("data/checkpoint-5/weights", "lightning_logs/log", "what?.txt")
    write("notes.txt", text=Token("west", bytes(32), "s" * 43).reveal())
    write("deploy", text="-----BEGIN OPENSSH PRIVATE KEY-----")
    for name, target in {"file": "../secret.txt", "up": "..", "env": ".env", "loop": ".", "alias": "job.yaml"}.items():
        Path(name).symlink_to(target)
    os.mkfifo("pipe")
    names = list_names("python train.py file up env", ["."], outputs=[str(folder / "out")])
    assert names == ["alias", "data/a.txt", "data/deep/b.txt", "helper.py", "job.yaml", "nets/mine.py", "train.py"]
    assert "Not sent: file, up" in capsys.readouterr().err.replace(" and ", ", ")


def test_list_stays_fixed_at_a_resume_but_follows_edits_and_takes_further_paths():
    first = choose("python train.py data results")
    write("data/new.txt", "results/model.bin")
    write("train.py", text="edited")
    second = choose("python train.py data results", ["helper.py"], first)
    assert sorted(each.name for each in second.offer.files) == [
        "data/a.txt",
        "data/deep/b.txt",
        "helper.py",
        "train.py",
    ]
    assert second.offer.files[-1].digest != first.offer.files[-1].digest


def test_send_nothing_offers_only_the_command():
    assert list_names("python train.py data", sends_nothing=True) == []


@pytest.mark.parametrize(("path", "problem"), [("absent", "does not exist"), ("../secret.txt", "leads out")])
def test_path_to_send_must_exist_inside_the_folder(path, problem):
    with pytest.raises(UsageError, match=problem):
        check_sent([path])


def test_too_many_files_and_names_that_differ_only_in_case_are_refused(monkeypatch):
    write("data/A.txt")
    with pytest.raises(UsageError, match="only in its case"):
        choose("tool data")
    monkeypatch.setattr(sending, "MAX_FILES", 2)
    with pytest.raises(UsageError, match="3 files to send, and the limit is 2"):
        choose("tool data")


def test_long_list_has_a_line_for_each_folder():
    write(*(f"data/{number}.txt" for number in range(20)))
    assert [line.split() for line in format_files(choose("python train.py data").offer.files)] == [
        ["154", "B", "data/", "(22", "files)"],
        ["7", "B", "train.py"],
    ]


@pytest.mark.processes
def test_train_offers_only_its_data_unless_it_needs_code():
    write("options.toml", text='[data]\ndata = "data/a.txt"\ntest_data = "data/deep/b.txt"\n')
    offer = choose("anabranch train --config options.toml --model gpt --out out").offer
    assert offer.data_arguments == ["--data=data/a.txt", "--test-data=data/deep/b.txt"]
    assert sorted(each.name for each in offer.files) == ["data/a.txt", "data/deep/b.txt"]
    offer = choose("anabranch train data/a.txt --model helper:make").offer
    assert offer.data_arguments is None
    assert sorted(each.name for each in offer.files) == ["data/a.txt", "helper.py"]


@pytest.mark.parametrize(
    ("word", "short", "names"),
    [
        ("{root}/tables/split=train", "tables/split=train", ["tables/split=train/0.csv"]),
        ("--texts={root}/job.yaml,{root}/data/a.txt", "--texts=job.yaml,data/a.txt", ["data/a.txt", "job.yaml"]),
        ("data.files=[{root}/job.yaml,helper.py]", "data.files=[job.yaml,helper.py]", ["helper.py", "job.yaml"]),
        ("--set=data.path=~/job/nets", "--set=data.path=nets", ["nets/mine.py"]),
        ("{root}/../link/nets/", "nets/", ["nets/mine.py"]),
        ("data/**/*.txt", "data/**/*.txt", ["data/a.txt", "data/deep/b.txt"]),
        ("data/{{a..c}}.txt", "data/{a..c}.txt", ["data/a.txt"]),
        ("*", "*", []),
        ("https://example.org/data", "https://example.org/data", []),
    ],
)
def test_paths_work_as_people_write_them(folder, monkeypatch, word, short, names):
    monkeypatch.setenv("HOME", str(folder.parent))
    (folder.parent / "link").symlink_to(folder)
    write("tables/split=train/0.csv")
    offer = choose(f"tool run {word.format(root=folder)}").offer
    assert offer.command[2] == short
    assert sorted(each.name for each in offer.files) == names


def test_output_options_send_nothing_but_their_folders_are_made():
    offer = choose("python train.py --output_dir . --run_name data --save_dir out --out nets/final.pt").offer
    assert sorted(each.name for each in offer.files) == ["train.py"]
    assert offer.folders == ("data", "nets", "out")


def test_data_keep_a_class_named_runs_and_every_kind_of_space():
    examples = ["data/runs/1.csv", "data/9.41\N{NARROW NO-BREAK SPACE}AM.png", "data/a\N{IDEOGRAPHIC SPACE}b"]
    write(*examples, "data/deep/runs/first/events.out.tfevents.1")
    assert list_names("tool data") == sorted([*examples, "data/a.txt", "data/deep/b.txt"])


def test_credential_is_named_and_travels_only_by_its_own_name(capsys):
    write("data/kaggle.json", "data/tokenizer.json", "data/tokens.txt")
    write("data/setup.yaml", text="wandb_api_key: " + "a1" * 20)
    write("helper.py", text="access_token = read_from_the_environment\npassword = getpass.getpass()\n")
    plain = ["data/a.txt", "data/deep/b.txt", "data/tokenizer.json", "data/tokens.txt", "helper.py"]
    assert list_names("tool helper.py data/kaggle.json", ["data"]) == plain
    assert "data/kaggle.json, data/setup.yaml" in " ".join(capsys.readouterr().err.split())
    first = choose("tool helper.py", ["data", "data/kaggle.json"])
    assert list_names("tool helper.py", (), first) == sorted([*plain, "data/kaggle.json"])


def test_argument_that_looks_like_a_credential_is_named_without_its_value():
    words = ["tool", "--hub_token", "abcdefgh", "--pad_token", "<|pad|>", "hf_" + "x" * 34, "--url=db://me:word@host"]
    assert list_secret_arguments(words) == ["--hub_token", "argument 5", "--url"]


def test_observed_read_overrides_a_guess_and_an_observed_write_keeps_a_file_back():
    write("out/vocabulary.txt", "log.csv")
    seen = Accesses(imported=["helper.py"], read=["out/vocabulary.txt"], written=["log.csv"])
    shared = choose_files(
        ["tool", "--out", "out", "--metrics", "log.csv"], (), None, (), sends_nothing=False, seen=seen
    )
    assert sorted(each.name for each in shared.offer.files) == ["helper.py", "out/vocabulary.txt"]


def test_withdrawn_path_stays_back_until_it_is_sent_again():
    first = choose_files(["tool", "data"], (), None, (), sends_nothing=False, withdrawn=["data/deep"])
    assert list_names("tool data --changed", (), first) == ["data/a.txt"]
    assert list_names("tool data", ["data"], first) == ["data/a.txt", "data/deep/b.txt"]


def test_join_finds_the_paths_that_lead_out_of_the_folder():
    words = ["/bin/tool", "--data=../data", "a,/etc/x", "~/x", "C:\\x", "a/../b", "https://x/../y", "1/2"]
    assert list_outside(words) == ["../data", "/etc/x", "~/x", "C:\\x"]


def test_hidden_file_travels_only_by_its_own_name():
    write(".project-root", ".settings/a.txt", ".settings/.b", ".git/config")
    names = list_names("python train.py", [".project-root", ".settings", ".git"])
    assert names == [".project-root", ".settings/a.txt", "train.py"]
