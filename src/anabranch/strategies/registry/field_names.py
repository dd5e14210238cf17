"""The owner of a name that both an option of Anabranch and a field of a user's strategy have.

The options of release 0.4 keep their names. Any later option yields to the field, so that adding one breaks no program.
It still gets a value that the field cannot hold, or any value once the field is set as `strategy_NAME`.
"""

from collections.abc import Iterable

from anabranch.strategies.registry.declaration import FIELD_PREFIX, CustomField
from anabranch.utils.notices import notice

# Both lists are frozen. A name that is added here is taken away from the users' strategies.
_FLAGS = (
    "accumulate activation allreduce augment auto_resume backend backups balance batch_size beta2 bias_start binarise "
    "categorical centred checkpoint_seconds chunk class_weight classes client_fraction clip_norm cluster compile "
    "compress config copies copy_cap copy_groups copy_growth copy_penalty copy_steps copy_stride corruption "
    "custom_options cut data data_servers deadline deal decay defaults delay device directions dirichlet_prior draw "
    "draws dtype early_epochs early_momentum elasticity epochs eval_every every fetch_every finetune_batch_size "
    "finetune_clip_norm finetune_dropout finetune_epochs finetune_learning_rate finetune_momentum finetune_optimizer "
    "finetune_schedule finetune_stop finetune_strategy finetune_tolerance finetune_workers finetuning fragments "
    "frequencies gibbs_steps grace groups header help history ignore init_from initial_std join keep keep_every "
    "labels learning_rate likelihood_each local_after local_momentum log_target lr matmul max_restarts max_seconds "
    "max_steps merge microbatches min_replicas min_sites minimiser mixing mlp_start model model_parallel momentum "
    "neighbours nodes numeric offload optimizer order_seed out outer_learning_rate outer_momentum outputs overlap "
    "overwrite parallel parallelism partition parts patience penalty persistent portion preset pretraining problem "
    "processes products proximal push push_every quorum reassign recompute resume rules run sample sample_weight "
    "scale schedule search seed server shards sign_weight_decay site split steps stop strategy subsample survive "
    "take_part target target_error tasks_per_node temperatures tensorboard test_data test_each_epoch test_fraction "
    "threads threads_per_worker timing_only token_dtype token_file tokenizer tolerance trace track training units "
    "user_strategy validation_fraction verbose warm_start warm_up warm_up_steps weight_by_examples weight_cost "
    "weight_decay workers workers_per_replica world"
)
_KEYWORDS = (
    "allreduce backend broadcast_buffers deadline examples examples_per_step join min_replicas min_sites module "
    "optimizer process_group site steps_per_epoch store strategy strict survive token world"
)
PRIOR_FLAGS = frozenset(_FLAGS.split())
"""The command-line options that have priority over a field."""
PRIOR_KEYWORDS = frozenset(_KEYWORDS.split())
"""The keywords of `spread` and of the trainers' callbacks that have priority over a field."""


def select_yielding_flags(fields: Iterable[CustomField]) -> dict[str, CustomField]:
    """Return the `fields` to which a command-line option of the same name would yield, by that name."""
    return {field.flag: field for field in fields if not {field.flag, field.flag.removeprefix("no_")} & PRIOR_FLAGS}


def report_yielded(name: str, *, is_flag: bool) -> None:
    """Tell the user that the flag or keyword `name` has set a field, and not the option of Anabranch."""
    bare, prefixed = (f"--{x.replace('_', '-')}" if is_flag else x for x in (name, FIELD_PREFIX + name))
    notice(
        f"{bare} sets the field of your strategy, and not Anabranch's option of that name. Set the field with "
        f"{prefixed}, which leaves {bare} to Anabranch."
    )
