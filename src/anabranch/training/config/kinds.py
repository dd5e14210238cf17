"""Whether each option of a run belongs to the job or to the site, if the run is one site of a job.

All sites have the job's options, and a site adopts those that it was not given. Its own options never leave it.
"""

from collections.abc import Collection, Mapping
from typing import Any

from anabranch.training.config.checks import get_model_defaults
from anabranch.training.config.schema import Config
from anabranch.utils.fields import DefaultFloat, DefaultInt, DefaultStr

_JOB = {
    "model": "model activation outputs tokenizer",
    "preparation": "problem log_target scale binarise classes",
    "length": "epochs max_steps epoch_steps",
    "optimizer": "optimizer learning_rate momentum early_momentum early_epochs clip_norm decay weight_decay beta2 "
    "muon_momentum",
    "schedule": "schedule warm_up warm_up_steps",
    "training": "strategy min_sites penalty seed split_batches keeps_exact order_site lone_order",
    "strategy": "every compress overlap balance push client_fraction proximal weight_by_examples outer_learning_rate "
    "outer_momentum fragments delay mixing carry",
    "stopping": "stop tolerance patience",
    "layers": "units groups initial_std weight_cost pretraining corruption gibbs_steps persistent temperatures centred "
    "bias_start likelihood_each draw finetune_epochs",
    "fine-tuning": "finetune_optimizer finetune_learning_rate finetune_momentum finetune_clip_norm finetune_schedule "
    "finetune_dropout finetune_stop finetune_tolerance finetune_strategy finetune_epoch_steps",
    # No job across sites can use these, so a definition never has them.
    "unused": "keep fetch_every push_every warm_start quorum workers_per_replica elasticity "
    "local_after sample draws directions portion history minimiser search backups parts copy_penalty copy_growth "
    "copy_cap copy_steps copy_stride copy_groups grace merge neighbours local_momentum sign_weight_decay chunk "
    "frequencies custom_options",
}
SITE_TOPICS = {
    "data": "data labels target ignore categorical numeric class_weight sample_weight subsample partition "
    "dirichlet_prior header token_dtype test_data test_fraction validation_fraction augment order_seed holdout reader",
    "weights": "init_from mlp_start",
    "batch": "batch_size accumulate finetune_batch_size microbatch_size unused_accumulate defaults",
    "device": "device dtype matmul threads offload recompute compile",
    "processes": "workers backend processes survive allreduce model_parallel parallelism microbatches server shards "
    "reassign copies data_servers finetune_workers",
    "connection": "join token_file site start_sites deadline",
    "output": "out eval_every test_each_epoch max_seconds track checkpoint_seconds keep_every backup tensorboard "
    "verbose",
}

JOB_TOPICS = {topic: tuple(names.split()) for topic, names in _JOB.items()}
JOB_OPTIONS = tuple(name for names in JOB_TOPICS.values() for name in names)

PUBLISHED_OPTIONS = tuple(name for name in JOB_OPTIONS if name not in (*JOB_TOPICS["unused"], "classes"))
"""The options that a definition may have. The classes are in its preparation, which the status does not show."""

BATCH_OPTIONS = ("batch_size", "accumulate")
"""The site's options that belong to the job under allreduce, whose sites share every step."""

SPLIT_OPTIONS = (*BATCH_OPTIONS, "finetune_batch_size")
"""Those that belong to a job which splits its batches."""


HOLDOUT_OPTIONS = ("test_fraction", "validation_fraction", "holdout")
"""The site's options that decide its test set. It takes the first site's, unless it has been given its own."""


def list_published(options: Mapping[str, Any]) -> list[str]:
    """Return the names of the options that apply to a job, given the values of all published `options`."""
    topics = [] if options["finetune_epochs"] else ["fine-tuning"]
    if not str(options["model"]).startswith("dbn"):
        topics = ["layers", "fine-tuning"]
    omitted = {name for topic in topics for name in JOB_TOPICS[topic]}
    names = [name for name in PUBLISHED_OPTIONS if name not in omitted]
    # Sites that decide together when to stop must evaluate after the same steps.
    return [*names, "eval_every"] if options["patience"] or options["stop"] == "convergence" else names


def find_given_options(config: Config, named: Collection[str]) -> frozenset[str]:
    """Return the options that the user has given: those that are `named`, and those that differ from their defaults."""
    defaults = get_model_defaults(config).with_options(model="mlp" if config.data.target else Config().model.model)
    markers = (DefaultFloat, DefaultInt, DefaultStr)
    changed = [name for name in (*JOB_OPTIONS, *BATCH_OPTIONS) if config[name] != defaults[name]]
    return frozenset(name for name in (*named, *changed) if not isinstance(config[name], markers))
