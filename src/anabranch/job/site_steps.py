"""The steps of a site under `allreduce` or `auto`: exact ones, which under `auto` may give way to local ones."""

from dataclasses import replace

from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, make_codec
from anabranch.comm.compression.codec import prepare_codec
from anabranch.job.checksums import has_kernel
from anabranch.job.contribution import Stepper
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.exact_steps import ExactSteps
from anabranch.job.handover import SHARED_OPTIMIZER
from anabranch.job.mean_parts import allocate_zeros
from anabranch.job.tuner import Tuner
from anabranch.optim import FlatOptimizer
from anabranch.strategies.allreduce import Allreduce
from anabranch.strategies.auto import Auto
from anabranch.strategies.runtime.roles import name_fragment
from anabranch.strategies.runtime.task import Task, name_optimizer
from anabranch.strategies.sync.carry import MAX_LOG, LocalSteps, count_weights
from anabranch.strategies.sync.outer import should_offload


class SiteSteps:
    """The `StepOwner` of a `task` among `sites`. Construction restores its state, and is collective over the site.

    Args:
        task: The task, to which the sites are attached.
        sites: The sites.
        comm: The communicator of only this site.
        strategy: The job's strategy.
        optimizer: The optimizer of the task's weights.
        stepper: What computes and applies the gradients of exact steps.

    Attributes:
        exact: The exact steps, for as long as the site takes those.
        local: The local steps that follow, or that the job has had from its start.
        tuner: The chooser of the settings, unless the strategy is allreduce.
    """

    def __init__(
        self,
        task: Task,
        sites: ElasticGroup,
        comm: Communicator,
        strategy: Allreduce | Auto,
        optimizer: FlatOptimizer,
        stepper: Stepper,
    ) -> None:
        self._task = task
        self._sites = sites
        self._comm = comm
        self._strategy = strategy
        self._optimizer = optimizer
        self._stepper = stepper
        self.exact: ExactSteps | None = None
        self.local: LocalSteps | None = None
        self.tuner: Tuner | None = None
        w = task.objective.weights
        task.keep("weights", w, scope="replicated")
        span = sites.add_fragment(w)
        sites.follow_owner(self)
        if isinstance(strategy, Allreduce):
            self._begin_exact(span, "unsent" if make_codec(strategy.compress) else "")
            return
        self._strategy = replace(strategy, offload=should_offload(strategy.offload, [w]))
        name = name_optimizer(task, strategy.rule)
        self.tuner = Tuner(task, sites, stepper, count_weights(task, comm), name, strategy.list_given())
        sites.membership.max_log = MAX_LOG
        if self.tuner.choice.is_exact:
            self._begin_exact(span, name_fragment("residual", 0))
        else:
            self._begin_local(follow_exact=False)

    @property
    def choice(self) -> str:
        return self.tuner.text if self.tuner else ""

    @property
    def proposal(self) -> str | None:
        return self.tuner.proposal if self.tuner else None

    @property
    def keeps_exact(self) -> bool:
        """Whether the job must not take local steps, because its user has named no strategy."""
        return self.tuner is not None and self.tuner.keeps_exact

    @property
    def may_send_early(self) -> bool:
        """Whether buckets may leave during the backward pass. The tuner measures its link without that."""
        return not (self.tuner and self.tuner.is_measuring)

    def end_exact_step(self) -> None:
        """End the step whose update has been applied, follow the job's choice, and let waiting sites join."""
        assert self.exact is not None
        self.exact.end()
        if self.tuner:
            self.tuner.end_round()
            self._follow_choice()
        self._task.admit_sites()

    def prepare_newcomer(self) -> dict[str, Tensor]:
        if self.tuner:
            self.tuner.expect_newcomer()
            self._follow_choice()
        if self.exact is None:  # Local steps share no optimizer.
            return {}
        return {SHARED_OPTIMIZER + name: x for name, x in self._stepper.export_optimizer().items()}

    def close(self) -> None:
        if self.exact:
            self.exact.close()

    def _get_compress(self) -> str:
        return self.tuner.choice.compress if self.tuner else str(self._strategy.compress)

    def _begin_exact(self, span: range, residual_name: str) -> None:
        """Begin exact steps, which keep their codec's residual under that name, or for "" have none."""
        w = self._task.objective.weights
        residual = allocate_zeros(len(w) if residual_name else 0, w.dtype)
        if residual_name:
            self._task.keep(residual_name, residual, role="residual")
        self._residual = residual
        self._prepared = ""
        self._prepare_codec()
        self.exact = ExactSteps(self._task, self._sites, span, residual, self._get_compress)
        self._sites.steps.switch(is_exact=True)

    def _prepare_codec(self) -> None:
        """Compile the kernels of the next step's codec, since doing so in a round would pass for a slow link.

        A large model needs Numba in any case, and will probably get a codec. So the next site need not wait for that.
        """
        name = self._get_compress()
        if self.tuner and name == NONE and has_kernel(self._residual):
            name = self.tuner.likely_codec
        if name != self._prepared and (codec := make_codec(name)):
            prepare_codec(codec, self._residual)
        self._prepared = name

    def _follow_choice(self) -> None:
        assert self.tuner is not None
        if self.exact is None:
            return
        if self.tuner.choice.is_exact:
            self._prepare_codec()
            return
        self._sites.refresh_weights()
        self.exact.close()
        self.exact = None
        del self._residual
        self._sites.steps.switch(is_exact=False)
        self._begin_local(follow_exact=True)

    def _begin_local(self, *, follow_exact: bool) -> None:
        assert self.tuner is not None
        assert isinstance(self._strategy, Auto)
        task = self._task
        task.keep_all("", {"weights": task.objective.weights})  # From now on, each site has its own.
        self.local = LocalSteps(
            task, self._comm, self._optimizer, self._strategy, self.tuner, follow_exact=follow_exact
        )
