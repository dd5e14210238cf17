"""The sites of a hosted job run one program: with one seed, in one version, and to one end."""

import json
import random
import shutil
import signal
import sys
from dataclasses import replace

import pytest
from launched import HERE, LOOPBACK, PYTHON, UNCHECKED, make_starter
from site_threads import RelayCoordinator, wait_until

from anabranch.errors import UsageError
from anabranch.hosted.fingerprint import Fingerprint, compare_fingerprints
from anabranch.launcher.check import run_check
from anabranch.launcher.fetching import is_only_data
from anabranch.launcher.folder import JobFolder, JobRecord
from anabranch.launcher.matching import describe_mismatch
from anabranch.launcher.offering import check_variables, offer_job
from anabranch.launcher.snapshot import list_changes
from anabranch.sites import Offer

CLASSIFIER = HERE / "text_classifier.py"
ENDING = (PYTHON, HERE / "ending_programs.py")
PAIR = ("--start-sites", "2", "--strategy", "allreduce")

starts_processes = pytest.mark.processes


def rarely(*values):
    return pytest.param(*values, marks=pytest.mark.full_only)


@pytest.fixture
def start(request, tmp_path):
    (tmp_path / "host").mkdir()
    shutil.copy(CLASSIFIER, tmp_path / "host/train.py")
    return make_starter(request, tmp_path)


def read_result(run):
    [path] = run.folder.glob("**/result.json")
    return json.loads(path.read_text())


def finish(run, code=0):
    return " ".join(run.finish(code).split())


# The fingerprint.


@pytest.fixture(scope="module")
def take_fingerprint(tmp_path_factory):
    known = {}

    def take(changes, check):
        if (key := (json.dumps(changes), check)) not in known:
            options = {"times_steps": False, "allows_other_steps": False, "folder": tmp_path_factory.mktemp("site")}
            settings = {"check": check, "seed": 5, "hash_seed": "5"}
            report = run_check([PYTHON, str(CLASSIFIER)], environment={"CHANGES": key[0]}, settings=settings, **options)
            known[key] = Fingerprint.parse(report.fingerprint)
        return known[key]

    return take


def draw_friend(seed):
    """Return a recipe, the harmless differences of a friend, and one real change with the kinds that must show it."""
    rng = random.Random(seed)
    recipe = rng.choice([{}, {"dropout": 0.3, "crops": "global"}])
    harmless = {"threads": rng.choice([1, 2, 3]), "bfloat16": rng.random() < 0.5}
    changes = [
        ({"classes": rng.randint(1, 3)}, {"examples", "batches"}),
        ({"constant": rng.choice([0.5, 0.75, 1.5])}, {"loss", "gradient"}),
        ({"transform": rng.choice([0.5, 2])}, {"examples", "batches"}),
        ({"tokenizer": rng.randint(1, 29)}, {"examples", "batches"}),
        ({"frozen": rng.choice([-2, 2])}, {"gradient"}),
    ]
    return recipe, harmless, *changes[seed % len(changes)]


@starts_processes
@pytest.mark.parametrize("seed", [0, 1, *map(rarely, range(2, 10))])
def test_one_real_change_is_refused(seed, take_fingerprint):
    recipe, harmless, change, kinds = draw_friend(seed)
    own = take_fingerprint(recipe | harmless | change, "fingerprint")
    assert kinds <= compare_fingerprints(take_fingerprint(recipe, "result"), own).differences.keys()


@starts_processes
@pytest.mark.parametrize(
    ("recipe", "harmless", "omission"),
    [
        ({"dropout": 0.3, "crops": "global", "paths": True}, {"threads": 3, "bfloat16": True}, ""),
        rarely({}, {"threads": 2}, ""),
        rarely({"noise": True}, {"threads": 2}, ""),
        rarely({"noise": True}, {"bfloat16": True}, "draws random numbers"),
        ({"crops": "unseeded"}, {}, "the batches are random"),
    ],
)
def test_rounding_and_noise_are_admitted(recipe, harmless, omission, take_fingerprint):
    own = take_fingerprint(recipe | harmless, "fingerprint")
    differences, omissions = compare_fingerprints(take_fingerprint(recipe, "result"), own)
    assert not differences
    assert omission in " ".join(omissions)
    assert bool(omissions) == bool(omission)


@starts_processes
def test_friend_is_refused_until_the_host_sends_its_variable_and_then_gets_the_jobs_seed(start):
    variables = {"SMOOTHING": "0.5625", "UNREAD": "1", "PYTHONHASHSEED": "11"}
    host = start("host", *LOOPBACK, *PAIR, "--", "python", "train.py", environment=variables)
    token = host.read_token()
    output = finish(start("join", token, "--yes", place="friend"), 2)
    host.await_text("has not joined")
    for text in (output, " ".join(host.output.split())):
        assert "first gradient" in text
        assert "variable SMOOTHING, which only the host has set" in text
        assert "dataset_num_proc" in text
        assert "UNREAD" not in text
    stored = json.loads((host.folder / JobFolder(1).path / "offer.json").read_text())
    assert not Offer.parse(stored["offer"]).variables
    host.kill()
    host = start("host", "--env", "SMOOTHING", *PAIR, "--", "python", "train.py", environment=variables)
    host.await_text("anabranch join")
    friend = start("join", token, "--yes", place="friend", environment={"PYTHONHASHSEED": "12"})
    output = finish(friend)
    assert "SMOOTHING=0.5625" in output
    assert "No difference was found." in output
    assert "other examples" not in output + finish(host)
    assert read_result(friend) == read_result(host)


@starts_processes
@pytest.mark.full_only
def test_each_new_job_has_another_seed_which_a_site_with_its_own_command_gets_too(start):
    host = start("host", *UNCHECKED, *PAIR, "--send-nothing", "--", PYTHON, CLASSIFIER)
    friend = start("join", host.read_token(), "--", PYTHON, CLASSIFIER, place="friend")
    finish(friend)
    finish(host)
    first = read_result(host)
    assert first == read_result(friend)
    finish(start("host", *UNCHECKED, "--", PYTHON, CLASSIFIER))
    assert read_result(host)["held out"] != first["held out"]


@starts_processes
@pytest.mark.full_only
def test_site_learns_the_seed_from_a_job_whose_coordinator_runs_elsewhere(start, tmp_path):
    relay = RelayCoordinator(tmp_path)
    try:
        files = {}
        for name in ("host", "west"):
            files[name] = tmp_path / f"{name}.token"
            files[name].write_text(relay.keys.invite(name).with_address(relay.address).reveal())
        friend = start("join", files["west"], "--", PYTHON, CLASSIFIER, place="friend")
        host = start("host", "--no-check", "--token-file", files["host"], *PAIR, "--", PYTHON, CLASSIFIER)
        assert finish(friend).count("The command starts again") == 1
        finish(host)
    finally:
        relay.stop()
    assert read_result(friend) == read_result(host)


@starts_processes
@pytest.mark.full_only
def test_host_is_told_of_a_site_with_its_own_command_and_other_examples(start):
    host = start("host", *UNCHECKED, *PAIR, "--", PYTHON, CLASSIFIER)
    friend = start(
        "join", host.read_token(), "--", PYTHON, CLASSIFIER, place="friend", environment={"CHANGES": '{"classes": 1}'}
    )
    assert "dataset_num_proc" in finish(friend, 1)
    assert "site2 has not joined, because its program differs in the examples" in finish(host)


def test_host_shows_only_those_words_of_a_report_that_it_can_know():
    text = describe_mismatch("west", ["loss", "\x1b[2J", "$RATE", "$rm;-rf", "visit-my-page"])
    assert text.startswith("The site west has not joined, because its program differs in the first loss. ")
    assert "variable RATE," in text
    assert not any(word in text for word in ("\x1b", "rm;", "visit"))


# The offer.


@pytest.fixture
def offer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("old")
    record = JobRecord(["python", "train.py"], "begun", seed=3, hash_seed="3", variables=["RATE"])
    monkeypatch.setenv("RATE", "1")

    def run(*, is_edited=False, **changes):
        offer_job(JobFolder(1), replace(record, **changes), None, (), (), is_edited=is_edited)
        return JobFolder(1).read_shared().offer

    return run


def test_changed_file_or_variable_is_named_and_gives_another_edition(offer, tmp_path, monkeypatch):
    first = offer()
    (tmp_path / "train.py").write_text("old")
    assert offer() == first
    (tmp_path / "train.py").write_text("new")
    monkeypatch.setenv("RATE", "2")
    assert list_changes(JobRecord(), JobFolder(1).read_shared(), ()) == ["train.py", "the variable RATE"]
    assert JobFolder(1).read_shared().find_kept(first.files[0]).read_text() == "old"
    second = offer(is_edited=True)
    assert (second.variables, second.edition != first.edition) == ({"RATE": "2"}, True)


def test_job_of_an_earlier_release_gets_no_seed_and_takes_its_copy_at_a_resume(offer, tmp_path):
    older = {"seed": None, "hash_seed": None, "variables": []}
    first = offer(**older)
    path = JobFolder(1).path / "offer.json"
    stored = json.loads(path.read_text())
    content = {name: json.loads(stored["offer"])[name] for name in ("command", "files", "data_arguments", "versions")}
    path.write_text(json.dumps(stored | {"format": 1, "offer": json.dumps(content | {"format": 1})}))
    shutil.rmtree(JobFolder(1).kept)
    assert JobFolder(1).read_shared().offer == replace(first, edition="", is_ordered=False)
    assert offer(**older) == first
    assert JobFolder(1).read_shared().find_kept(first.files[0]).read_text() == "old"


def test_offer_with_variables_always_needs_an_agreement():
    data = Offer(["anabranch", "train"], data_arguments=[])
    with_variable = replace(data, variables={"RATE": "1"})
    assert (is_only_data(data), is_only_data(with_variable)) == (True, False)
    assert len({data.digest, with_variable.digest, replace(data, variables={"RATE": "2"}).digest}) == 3


@pytest.mark.parametrize(
    "fields",
    [
        {"seed": -1, "hash_seed": "1"},
        {"seed": 1, "hash_seed": "random"},
        {"variables": {"PYTHONPATH": "."}},
        {"variables": {"A=B": "1"}},
        {"variables": {"A": "\0"}},
    ],
)
def test_offer_with_invalid_seeds_or_variables_is_refused(fields):
    with pytest.raises(UsageError, match="invalid"):
        Offer.parse(Offer(["python"], **fields).text)


@pytest.mark.parametrize(("name", "problem"), [("NEVER_SET", "is not set"), ("KEY=secret", "got KEY with a value")])
def test_wrong_env_gets_its_remedy_without_any_value(name, problem):
    with pytest.raises(UsageError, match=problem) as error:
        check_variables([name])
    assert "secret" not in str(error.value)


SLOW_LOOP = """
import pathlib, time, anabranch, torch
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), 0.2)
replica = anabranch.spread(model, optimizer, steps=100_000, out="run")
for x in replica.batches(torch.utils.data.DataLoader(torch.ones(8, 1), 4)):
    optimizer.zero_grad()
    (model(x) - {target}).square().mean().backward()
    optimizer.step()
    print("shared", {target}, flush=True) if replica.size == 2 else None
    time.sleep(0.05)
"""


@starts_processes
@pytest.mark.full_only
@pytest.mark.skipif(sys.platform == "win32", reason="sends SIGINT")
def test_friend_stops_when_the_host_resumes_with_other_files_and_returns_with_those(start, tmp_path):
    script = tmp_path / "host/train.py"
    script.write_text(SLOW_LOOP.format(target=1))
    command = ("--strategy", "allreduce", "--", "python", "train.py")
    host = start("host", *LOOPBACK, *command)
    friend = start("join", host.read_token(), "--yes", place="friend")
    host.await_text("shared 1", 3)
    host.process.send_signal(signal.SIGINT)
    host.process.wait()
    script.write_text(SLOW_LOOP.format(target=2))
    assert "has changed since it began: train.py." in finish(start("host", *command), 2)
    start("host", "--resume", *command)
    friend.await_text("shared 2", 3)
    output = " ".join(friend.output.split())
    assert "so this site has stopped training" in output
    assert output.count("No difference was found.") == 2
    assert "shared 1" not in output.partition("stopped training")[2]


# The end, and the noise.


def run_pair(start, kind, strategy, **variables):
    options = ("--start-sites", "2", "--strategy", strategy)
    host = start("host", *UNCHECKED, *options, "--", *ENDING, kind, environment=variables)
    friend = start("join", host.read_token(), "--", *ENDING, kind, place="friend", environment=variables)
    assert "finished site" not in finish(friend) + finish(host)
    return read_result(host), read_result(friend)


LOCAL = "auto --every 4 --fragments 1 --delay 1"


@starts_processes
@pytest.mark.parametrize(
    ("kind", "strategy", "stopper", "steps"),
    [
        ("lightning", "allreduce", "friend", [8]),
        rarely("lightning", "allreduce", "all", [7]),
        rarely("lightning", LOCAL, "host", range(8, 14)),
        rarely("transformers", "allreduce", "host", [8]),
        rarely("transformers", "allreduce", "all", [7]),
        rarely("transformers", LOCAL, "friend", range(8, 14)),
    ],
)
def test_request_to_stop_ends_all_sites_with_equal_weights_and_metrics(kind, strategy, stopper, steps, start):
    host, friend = run_pair(start, kind, strategy, STOPPER=stopper)
    assert host == friend
    assert host["steps"] in steps


@starts_processes
@pytest.mark.parametrize("strategy", ["allreduce", rarely(LOCAL)])
def test_late_site_ends_with_the_first(strategy, start):
    host = start("host", *UNCHECKED, "--strategy", strategy, "--", *ENDING, "late")
    token = host.read_token()
    wait_until((host.folder / "waits").exists, 60)
    friend = start("join", token, "--", *ENDING, "late", place="friend")
    assert "The first site has finished its loop" in finish(friend)
    assert "note:" not in finish(host)
    first, late = read_result(host), read_result(friend)
    assert (late["weights"], late["steps"]) == (first["weights"], first["steps"])
    assert first["steps"] - first["waited"] in ([30] if strategy == "allreduce" else range(30, 37))


@starts_processes
def test_generators_that_a_script_has_seeded_again_are_separated_before_the_next_batch(start):
    host, friend = run_pair(start, "reseeded", "allreduce")
    assert len(host["draws"]) == len(friend["draws"]) == 36
    assert not set(host["draws"]) & set(friend["draws"])
