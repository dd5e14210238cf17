import itertools

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.kernels import machine
from anabranch.kernels.products import MatmulBackends, backends
from anabranch.kernels.products.backends import get_available_backends
from anabranch.kernels.products.counter import MultiplyAddCounter
from anabranch.utils.cores import using_threads

BACKENDS = [
    (dtype, name) for dtype in (torch.float32, torch.float64, torch.bfloat16) for name in get_available_backends(dtype)
]
SHAPES = [(1, 1, 1), (1, 9, 70), (70, 1, 5), (5, 7, 1), (37, 129, 67), (66, 250, 131), (1030, 9, 35), (35, 64, 1100)]
TILED = get_available_backends(torch.float32)["tiled"]
TILED_DTYPES = [torch.float32, pytest.param(torch.bfloat16, marks=pytest.mark.slow)]


def random_integers(rows, columns, density, transposed, dtype):
    x = (torch.randint(-1, 2, (rows, columns)).clamp(min=0) * 2 - 1) * (torch.rand(rows, columns) < density)
    return (x.t().contiguous().t() if transposed else x).to(dtype)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "name"), BACKENDS)
def test_matmul_backends_are_exact_on_integers_and_do_not_write_out_of_bounds(dtype, name):
    torch.manual_seed(0)
    densities = [(1, 1), (0.1, 1), (1, 0.05)]
    for (m, k, n), (left, right), *transposed, beta in itertools.product(SHAPES, densities, (0, 1), (0, 1), (0.0, 0.5)):
        a, b = random_integers(m, k, left, transposed[0], dtype), random_integers(k, n, right, transposed[1], dtype)
        memory, old = torch.full((m * n + 140,), 7, dtype=dtype), 2 * random_integers(m, n, 1, 0, dtype)
        out = memory[70:-70].view(m, n).copy_(old if beta else old * torch.nan)
        get_available_backends(dtype)[name](a, b, out, beta)
        assert torch.equal(out.double(), a.double() @ b.double() + beta * old)
        assert (memory[:70] == 7).all() & (memory[-70:] == 7).all()


@pytest.mark.parametrize("threads", [1, 2, 7])
@pytest.mark.parametrize("densities", [(1, 1), (0.2, 1), (1, 0.1)])
def test_tiled_matmul_is_bitwise_identical_to_sequential_fused_multiply_adds(threads, densities):
    torch.manual_seed(0)
    a, b = (torch.randn(260, 260) * (torch.rand(260, 260) < density) for density in densities)
    chain, out = torch.zeros(260, 260), torch.empty(260, 260)
    for column, row in zip(a.double().t(), b.double(), strict=True):
        chain = torch.addr(chain.double(), column, row).float()
    with using_threads(threads):
        TILED(a, b, out)
    assert torch.equal(out, chain)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 7])
@pytest.mark.parametrize("densities", [(1, 1), (0.2, 1), (1, 0.05)])
def test_tiled_bfloat16_matmul_sums_in_float32_in_a_fixed_order_and_rounds_once(threads, densities):
    torch.manual_seed(0)
    a, b = ((torch.randn(260, 260) * (torch.rand(260, 260) < density)).bfloat16() for density in densities)
    chain, out = torch.zeros(260, 260), torch.empty(260, 260, dtype=torch.bfloat16)
    for k in range(260):
        chain = torch.addr(chain, a[:, k ^ 1].float(), b[k ^ 1].float())  # the second value of a pair comes first
    with using_threads(threads):
        TILED(a, b, out)
    assert torch.equal(out, chain.bfloat16())


@pytest.mark.parametrize("dtype", TILED_DTYPES)
@pytest.mark.parametrize("threads", [1, 3])
def test_tiled_matmul_counts_the_multiply_adds_that_it_does_not_skip(dtype, threads):
    dense, sparse, out = (torch.full((256, 256), value, dtype=dtype) for value in (1, 0, 0))
    sparse[::8] = 1
    for a, b, done in ((dense, dense, 256**3), (sparse, dense, 256**3 // 8), (dense, sparse.t(), 256**3 // 8)):
        counter = MultiplyAddCounter()
        with using_threads(threads):
            TILED(a, b, out)
        assert counter.read() == (done, 256**3)


@pytest.mark.parametrize("dtype", TILED_DTYPES)
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("sparse_side", ["left", "right"])
def test_tiled_matmul_propagates_nan_and_infinity_when_the_other_operand_is_mostly_zero(sparse_side, value, dtype):
    torch.manual_seed(0)
    sparse, dense, out = torch.randn(70, 200) * (torch.rand(70, 200) < 0.05), torch.randn(200, 70), torch.empty(70, 70)
    dense[150, 66] = value
    sparse, dense, out = sparse.to(dtype), dense.to(dtype), out.to(dtype)
    a, b = (sparse, dense) if sparse_side == "left" else (dense.t(), sparse.t())
    TILED(a, b, out)
    assert torch.equal(out.isfinite(), (a[:, :, None] * b).sum(1).isfinite())


def test_tiled_matmul_propagates_nan_and_rejects_wrong_shape_or_dtype():
    a, out = torch.zeros(40, 40), torch.empty(40, 40)
    a[3, 5] = torch.nan
    TILED(a, torch.ones(40, 40), out)
    assert out.isnan().all(1).nonzero().tolist() == [[3]]
    with pytest.raises(RuntimeError):
        TILED(a, torch.ones(39, 40), out)
    with pytest.raises(TypeError):
        TILED(a.half(), a, out)


@pytest.mark.parametrize("name", ["tiled", "torch,torch", "", "plain,torch,torch"])
def test_invalid_matmul_backend_error_lists_the_available_backends(name):
    with pytest.raises(UsageError, match=r"--matmul .*not available for float64.*torch, openblas"):
        MatmulBackends.named(name, torch.float64)


@pytest.mark.slow
def test_autotuning_result_is_cached_and_recomputed_if_the_file_is_corrupt(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    select, shape = backends.select_backends.__wrapped__, (8, 8, 8, torch.float64)
    first = select(*shape)
    (file,) = (tmp_path / "anabranch" / "products").iterdir()
    assert file.read_text() == first
    file.write_text("openblas,torch,openblas")
    assert select(*shape) == "openblas,torch,openblas"
    file.write_bytes(b"\xff")
    assert select(*shape) == file.read_text()


@pytest.mark.parametrize(("seconds", "winner"), [(0.95, "preferred"), (0.8, "other")])
def test_autotuning_replaces_the_preferred_backend_only_if_another_is_clearly_faster(seconds, winner, monkeypatch):
    monkeypatch.setattr(backends, "_seconds", lambda backend, _: backend)
    assert backends.find_fastest_backend({"preferred": 1.0, "other": seconds}, []) == winner


@pytest.mark.parametrize(
    ("triple", "features", "expected"),
    [("x86_64-linux", "+avx,+fma", True), ("x86_64-linux", "+avx,-fma,+fma4", False), ("aarch64-linux", "", True)],
)
def test_fma_support_is_detected_from_cpu_features(triple, features, expected, monkeypatch):
    monkeypatch.setattr(machine, "get_target", lambda: (triple, "generic", features))
    assert machine.has_fma() == expected


def test_autotuning_selects_tiled_matmul_only_on_cpus_with_fma(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(backends, "find_fastest_backend", lambda candidates, cases: next(iter(candidates)))
    for features, expected in (("+avx,+fma", "tiled"), ("", "torch")):
        monkeypatch.setattr(machine, "get_target", lambda features=features: ("x86_64-linux", "generic", features))
        assert backends.select_backends.__wrapped__(8, 8, 8, torch.float32) == expected
