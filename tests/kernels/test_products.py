import itertools

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.kernels import machine
from anabranch.kernels.products import MatmulBackends, backends
from anabranch.kernels.products.backends import get_available_backends
from anabranch.utils.cores import using_threads

WAYS = [
    (dtype, name) for dtype in (torch.float32, torch.float64, torch.bfloat16) for name in get_available_backends(dtype)
]
SHAPES = [(1, 1, 1), (1, 9, 70), (70, 1, 5), (5, 7, 1), (37, 129, 67), (66, 250, 131), (1030, 9, 35), (35, 64, 1100)]
TILED = get_available_backends(torch.float32)["tiled"]


def whole_numbers(rows, columns, share, turned, dtype):
    x = (torch.randint(-1, 2, (rows, columns)).clamp(min=0) * 2 - 1) * (torch.rand(rows, columns) < share)
    return (x.t().contiguous().t() if turned else x).to(dtype)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "name"), WAYS)
def test_whole_numbers_are_exact_in_every_layout_and_nothing_beside_is_written(dtype, name):
    torch.manual_seed(0)
    shares = [(1, 1), (0.1, 1), (1, 0.05)]
    for (m, k, n), (left, right), *turned, beta in itertools.product(SHAPES, shares, (0, 1), (0, 1), (0.0, 0.5)):
        a, b = whole_numbers(m, k, left, turned[0], dtype), whole_numbers(k, n, right, turned[1], dtype)
        memory, old = torch.full((m * n + 140,), 7, dtype=dtype), 2 * whole_numbers(m, n, 1, 0, dtype)
        out = memory[70:-70].view(m, n).copy_(old if beta else old * torch.nan)
        get_available_backends(dtype)[name](a, b, out, beta)
        assert torch.equal(out.double(), a.double() @ b.double() + beta * old)
        assert (memory[:70] == 7).all() & (memory[-70:] == 7).all()


@pytest.mark.parametrize("threads", [1, 2, 7])
@pytest.mark.parametrize("shares", [(1, 1), (0.2, 1), (1, 0.1)])
def test_tiled_bits_are_those_of_one_chain_of_multiply_adds(threads, shares):
    torch.manual_seed(0)
    a, b = (torch.randn(260, 260) * (torch.rand(260, 260) < share) for share in shares)
    chain, out = torch.zeros(260, 260), torch.empty(260, 260)
    for column, row in zip(a.double().t(), b.double(), strict=True):
        chain = torch.addr(chain.double(), column, row).float()
    with using_threads(threads):
        TILED(a, b, out)
    assert torch.equal(out, chain)


@pytest.mark.parametrize("value", [torch.nan, torch.inf])
@pytest.mark.parametrize("sparse_side", ["left", "right"])
def test_tiled_does_not_hide_non_finite_values_behind_skipped_zeros(sparse_side, value):
    torch.manual_seed(0)
    sparse, dense, out = torch.randn(70, 200) * (torch.rand(70, 200) < 0.05), torch.randn(200, 70), torch.empty(70, 70)
    dense[150, 66] = value
    a, b = (sparse, dense) if sparse_side == "left" else (dense.t(), sparse.t())
    TILED(a, b, out)
    assert torch.equal(out.isfinite(), (a[:, :, None] * b).sum(1).isfinite())


def test_tiled_keeps_nan_and_refuses_what_does_not_fit():
    a, out = torch.zeros(40, 40), torch.empty(40, 40)
    a[3, 5] = torch.nan
    TILED(a, torch.ones(40, 40), out)
    assert out.isnan().all(1).nonzero().tolist() == [[3]]
    with pytest.raises(RuntimeError):
        TILED(a, torch.ones(39, 40), out)
    with pytest.raises(TypeError):
        TILED(a.half(), a, out)


@pytest.mark.parametrize("name", ["tiled", "torch,torch", "", "plain,torch,torch"])
def test_a_wrong_name_lists_the_right_ones(name):
    with pytest.raises(UsageError, match=r"float64 here.*torch, openblas"):
        MatmulBackends.named(name, torch.float64)


@pytest.mark.slow
def test_the_trial_is_remembered_and_made_again_if_its_file_is_damaged(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    ask, shape = backends.select_backends.__wrapped__, (8, 8, 8, torch.float64)
    first = ask(*shape)
    (file,) = (tmp_path / "anabranch" / "products").iterdir()
    assert file.read_text() == first
    file.write_text("openblas,torch,openblas")
    assert ask(*shape) == "openblas,torch,openblas"
    file.write_bytes(b"\xff")
    assert ask(*shape) == file.read_text()


@pytest.mark.parametrize(("seconds", "winner"), [(0.95, "preferred"), (0.8, "other")])
def test_a_later_way_must_win_by_a_margin(seconds, winner, monkeypatch):
    monkeypatch.setattr(backends, "_seconds", lambda way, _: way)
    assert backends.find_fastest_backend({"preferred": 1.0, "other": seconds}, []) == winner


@pytest.mark.parametrize(
    ("triple", "features", "expected"),
    [("x86_64-linux", "+avx,+fma", True), ("x86_64-linux", "+avx,-fma,+fma4", False), ("aarch64-linux", "", True)],
)
def test_fma_is_detected(triple, features, expected, monkeypatch):
    monkeypatch.setattr(machine, "get_target", lambda: (triple, "generic", features))
    assert machine.has_fma() == expected


def test_choice_is_per_target_and_never_tiled_without_fma(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(backends, "find_fastest_backend", lambda ways, cases: next(iter(ways)))
    for features, expected in (("+avx,+fma", "tiled"), ("", "torch")):
        monkeypatch.setattr(machine, "get_target", lambda features=features: ("x86_64-linux", "generic", features))
        assert backends.select_backends.__wrapped__(8, 8, 8, torch.float32) == expected
