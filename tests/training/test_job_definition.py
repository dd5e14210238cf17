"""What a site takes from a job's definition, and what it refuses."""

import json
from collections import Counter

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from site_threads import Coordinator, flatten, make_model, start
from time_limits import scale_timeout

import anabranch
from anabranch.data import DataRecord, as_dataset, compute_fingerprint, load
from anabranch.data.adoption import parse_shared_preparation
from anabranch.errors import DataError, UsageError
from anabranch.job.shared_settings import list_site_strategies
from anabranch.sites import LOCAL, JobDefinition
from anabranch.strategies.registry.catalogue import find
from anabranch.training.config.kinds import JOB_OPTIONS, PUBLISHED_OPTIONS, SITE_TOPICS
from anabranch.training.config.schema import OPTION_DECLARATIONS, Config
from anabranch.training.joining.adopting import adopt_options, read_job_options
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")


def test_every_option_is_declared_once_as_the_jobs_or_the_sites():
    assert Counter([*JOB_OPTIONS, *" ".join(SITE_TOPICS.values()).split()]) == Counter(list(OPTION_DECLARATIONS))


def test_every_option_of_a_strategy_for_sites_is_published_or_the_sites():
    names = {name for strategy in list_site_strategies() for name in find(strategy).takes}
    assert names - set(PUBLISHED_OPTIONS) == {"offload"}


def adopt(options, **given):
    definition = JobDefinition.parse(JobDefinition({"model": "gpt", "strategy": "diloco"} | options).text)
    return adopt_options(Config().with_options(**given), given, (), read_job_options(definition))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"model": "planted:build"}, "a module that this site would have to import"),
        ({"model": "gpt:build"}, "a module that this site would have to import"),
        ({"strategy": "planted:Strategy"}, "not a built-in one"),
        ({"finetune_strategy": "planted:Strategy"}, "not a built-in one"),
        ({"trust_remote_code": True}, "not an option of a job"),
        *(({name: "/tmp/x"}, "not an option of a job") for name in ("out", "data", "init_from", "token_file")),
        *(({"model": f"hf:{path}"}, "is a path") for path in ("/models/x", "../x", "~/x", "a/../../x", "C:\\x")),
        ({"tokenizer": "./words"}, "is a path"),
        ({"model": "hf:private/model"}, "here that is also a path"),
        ({"tokenizer": "private"}, "here that is also a path"),
        ({"model": f"hf:{LOCAL},context=16"}, "pass --model hf:FOLDER,context=16"),
        ({"optimizer": LOCAL}, "a user's own code"),
        ({"compress": "x" * 2000}, "too large"),
        ({"max_steps": 10**30}, "too large"),
        ({"learning_rate": float("nan")}, "wrong type"),
        ({"every": [4]}, "wrong type"),
        ({"every": "4"}, "invalid value"),
        ({"model": "gpt:layers=999999999"}, "more than 1,000 layers"),
        ({f"option{number}": 1 for number in range(300)}, "at most 200 entries"),
    ],
)
def test_definition_with_a_module_a_path_or_an_oversized_field_is_refused(options, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "private" / "model").mkdir(parents=True)
    (tmp_path / "planted.py").write_text("open('imported', 'w').close()")
    with pytest.raises(UsageError, match=message):
        adopt(options)
    assert not (tmp_path / "imported").exists()


@pytest.mark.parametrize("text", ["", "[1]", "[" * 10**5, '{"format": 2}', " " * 10**7], ids=range(5))
def test_text_that_is_no_definition_is_refused(text):
    with pytest.raises(UsageError, match="refuses the job's definition"):
        JobDefinition.parse(text)


def test_hub_names_are_adopted_and_a_sites_own_folder_gets_the_jobs_context():
    job = {"model": "hf:distilbert/distilgpt2,context=32", "tokenizer": "openai-community/gpt2"}
    assert adopt(job).items() >= job.items()
    assert adopt(job, model="hf:./copy")["model"] == "hf:./copy,context=32"


@pytest.fixture
def table():
    rng = np.random.default_rng(0)
    columns = {"girth": rng.normal(5, 1, 90), "soil": rng.choice(["clay", "sand"], 90)}
    columns["day"] = pd.date_range("2020-01-01", periods=90, freq="7D", tz="Europe/Paris")
    return pd.DataFrame(columns | {"kind": rng.choice(["ash", "elm", "oak"], 90)})


def read(data, **options):
    return as_dataset(data, holdout="stratified", **options)[0]


def publish(dataset):
    return parse_shared_preparation(dataset.preparation.as_json())


def test_table_gets_the_same_inputs_and_split_with_its_own_published_preparation(table):
    first = read(table, labels="kind", scale="robust")
    second = read(table.iloc[:, ::-1], shared=publish(first))
    assert torch.equal(first.train.features, second.train.features)
    assert torch.equal(first.train.labels, second.train.labels)
    text = DataRecord(compute_fingerprint(second.train, second.test, 3), second.preparation).as_json()
    assert json.loads(text)["format"] == 13
    assert DataRecord.from_json(text).preparation.is_shared
    assert DataRecord.from_json(text).preparation.class_names == ("ash", "elm", "oak")


@pytest.mark.parametrize(
    "spoil",
    [
        lambda content: content["table"]["columns"][2].update(zone="dateutil//tmp/x"),
        lambda content: content["encoding"][1].update(slots=[0, 10**9]),
        lambda content: content["encoding"][2]["date"].update(daily=10**9),
        lambda content: content["encoding"][0]["number"].update(center="0"),
        lambda content: content["scaling"].update(scale=[[1.0]]),
        lambda content: content.pop("scaling"),
    ],
)
def test_preparation_with_a_path_a_wrong_type_or_a_huge_size_is_refused(spoil, table):
    spoil(content := read(table, labels="kind").preparation.as_json())
    with pytest.raises(ValueError, match=r"path|too many inputs|wrong type|finite numbers"):
        parse_shared_preparation(content)


def test_options_for_columns_and_classes_are_not_silently_overridden(table):
    shared = publish(read(table, labels="kind"))
    for options in ({"ignore": ["girth"]}, {"labels": "soil"}, {"classes": 4}, {"sample_weight": "worth"}):
        with pytest.raises(UsageError, match=r"since the job|from the job|has no column"):
            read(table, shared=shared, **options)
    assert read(table.assign(worth=np.arange(1, 91)), shared=shared, sample_weight="worth").train.weights.std() > 0
    with pytest.warns(Notice, match="column 'girth' .* same unit"):
        read(table.assign(girth=100 * table.girth), shared=shared)


def test_labels_are_matched_by_name_and_never_shifted():
    x, y = torch.rand(30, 4), torch.arange(30)
    shared = publish(read((x, y % 3)))
    assert read((x, 1 + y % 2), shared=shared).train.labels.unique().tolist() == [1, 2]
    with pytest.raises(DataError, match="the class '3'"):
        read((x, 1 + y % 3), shared=shared)


def test_folder_with_one_of_the_declared_classes_keeps_its_label(tmp_path):
    (tmp_path / "oak").mkdir()
    for number in range(5):
        Image.new("L", (4, 4), 50 * number).save(tmp_path / "oak" / f"{number}.png")
    assert load(str(tmp_path), classes=["ash", "oak"]).train.labels.tolist() == [1] * 4


@pytest.mark.slow
@pytest.mark.parametrize("sites", [1, 3, pytest.param(16, marks=pytest.mark.full_only)])
def test_sites_of_fit_that_start_together_on_their_own_rows_agree_and_resume(sites, tmp_path):
    coordinator = Coordinator()

    def fit(site, **options):
        x = (1 + site / 4) * torch.randn(100 + 20 * site, 6, generator=torch.Generator().manual_seed(site))
        options |= {"join": coordinator.address, "site": f"s{site}", "min_sites": sites, "out": tmp_path / str(site)}
        options |= {"strategy": "diloco", "scale": "standard", "dtype": "float64", "threads": 1, "progress": False}
        return anabranch.fit(make_model(site), (x, (x[:, 0] > 0).long()), resume=True, **options)

    for epochs in (2, 3):
        futures = [start(fit, site, epochs=epochs) for site in range(sites)]
        results = [future.result(scale_timeout(100)) for future in futures]
        assert all(torch.equal(flatten(each.model), flatten(results[0].model)) for each in results)
    assert np.mean([each.test_error for each in results]) < 0.3
    folders = [RunDirectory(tmp_path / str(site)) for site in range(sites)]
    assert len({(each.read_config()["every"], each.read_config()["learning_rate"]) for each in folders}) == 1
    assert len({str(each.read_data_record().preparation.scaling.as_json()) for each in folders}) == 1
