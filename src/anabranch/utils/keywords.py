"""Advice for arguments that a public function does not have."""

import difflib
import inspect
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_SYNONYMS = {
    "lr": "learning_rate",
    **dict.fromkeys(("num_epochs", "max_epochs", "num_train_epochs"), "epochs"),
    **dict.fromkeys(("num_workers", "world_size"), "workers"),
    **dict.fromkeys(("max_grad_norm", "gradient_clip_val"), "clip_norm"),
    **dict.fromkeys(("gradient_accumulation_steps", "accumulate_grad_batches"), "accumulate"),
    "inner_steps": "every",
    "criterion": "loss",
    "output_dir": "out",
    "random_state": "seed",
    "test_data": "test",
    "store": "join",
}
"""Our names for the arguments of other libraries that are spelled too differently to be found as typos."""


def suggesting_keywords(advise: Callable[[str, Mapping[str, Any]], str | None] | None = None) -> Callable[[F], F]:
    """Return a decorator that adds a remedy to the `TypeError` for an unknown keyword argument.

    `advise` gets the keyword and all keyword arguments. If it returns None, the closest parameter is suggested.
    """

    def decorate(function: Any) -> Any:
        parameters = inspect.signature(function).parameters
        positional = [name for name, each in parameters.items() if each.kind is each.POSITIONAL_OR_KEYWORD]

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if len(args) > len(positional) and positional[-1] == "data":
                raise TypeError(
                    f"{function.__name__}() takes {len(positional)} positional arguments, but got {len(args)}. Pass "
                    f"features and targets as one pair, as in {function.__name__}(model, (x, y)), and options by name."
                )
            for name in (name for name in kwargs if name not in parameters):
                close = difflib.get_close_matches(_SYNONYMS.get(name, name), parameters, n=1, cutoff=0.7)
                spelling = f"Did you mean '{close[0]}'?" if close else f"See help(anabranch.{function.__name__})."
                advice = (advise and advise(name, kwargs)) or spelling
                raise TypeError(f"{function.__name__}() got an unexpected keyword argument '{name}'. {advice}")
            return function(*args, **kwargs)

        return call

    return decorate
