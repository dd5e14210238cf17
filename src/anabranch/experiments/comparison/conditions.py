"""The facts about a comparison that its logs do not hold: the untrained model's error, and each strategy's period."""

import math

from anabranch.data.sharding import steps_per_epoch
from anabranch.experiments.comparison.setup import Setup
from anabranch.experiments.comparison.study import Cadence, get_first_rate
from anabranch.experiments.comparison.terms import make_final_run
from anabranch.models import DBN
from anabranch.seeding import private_generators
from anabranch.strategies.registry.declaration import exchange_of
from anabranch.strategies.runtime.stopping import BySteps
from anabranch.training.evaluator import Evaluator
from anabranch.training.run import ResolvedRun
from anabranch.utils.status import hiding_status


def measure_untrained(setup: Setup) -> tuple[float, ...]:
    """Return the test error or loss of the initial model of each seed, or nothing if log-likelihoods are compared."""
    terms, values = setup.terms, []
    for seed in range(terms.seeds if terms.measure.raced else 0):
        baseline = terms.candidates[0]
        cell = make_final_run(terms, baseline, get_first_rate(terms, baseline), seed, 1.0)
        with hiding_status(), setup.open_run(cell) as run, private_generators(seed), run.numerics.activate():
            model = run.user_objects.build(run.config.model, run.dataset, seed, run.numerics)
            network = run.build_classifier(model) if isinstance(model, DBN) else model
            error, loss = Evaluator(run).measure_error(network.to(run.numerics.device))
        value = loss if terms.by_loss else error
        values.append(math.inf if value is None else value)
    return tuple(values)


def find_cadences(setup: Setup) -> dict[str, Cadence]:
    """Return the period and the epoch length of each candidate's final runs, by name."""
    cadences = {}
    for candidate in setup.terms.candidates:
        cell = make_final_run(setup.terms, candidate, get_first_rate(setup.terms, candidate), 0, 1.0)
        with hiding_status(), setup.open_run(cell) as run:
            cadences[candidate.name] = _find_cadence(run, minimises=candidate.capabilities.minimises)
    return cadences


def _find_cadence(run: ResolvedRun, *, minimises: bool) -> Cadence:
    phase = run.finetuning or run.training
    strategy, stopping = phase.plan.strategy, phase.plan.stopping
    epoch = steps_per_epoch(run.dataset.examples, phase.workers, phase.batch)
    # The log of an asynchronous run counts the steps of rank 0, which may be a server.
    asynchronous_epoch = epoch if phase.capabilities.asynchronous and not minimises else None
    if phase.workers == 1:
        return Cadence(None, asynchronous_epoch)
    epochs = (stopping.with_epoch_length(epoch) if isinstance(stopping, BySteps) else stopping).limit
    exchange = exchange_of(strategy)
    if epochs <= (1 if exchange.synchronous_epochs is None else exchange.synchronous_epochs):
        return Cadence(1)
    return Cadence(epoch if exchange.round_length == "epoch" else exchange.round_length, asynchronous_epoch)
