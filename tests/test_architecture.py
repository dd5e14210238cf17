"""Package layering: a package may import only itself and packages of lower levels."""

import ast
import graphlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import anabranch
import anabranch.sites

ROOT = Path(anabranch.__file__).parent
LOOP_CODE = ("feed/", "check/", "loop/", "integrations/")
OPENING = "job/opening.py"
PACKAGE_SUMMARIES = re.findall(
    r"^(\w+)/ +(\S.*)$", (Path(__file__).parents[1] / "CONTRIBUTING.md").read_text(), re.MULTILINE
)
PACKAGES = [package for package, _ in PACKAGE_SUMMARIES]
# `errors` formats its messages with `utils`, which raises them.
LEVELS = [
    {"_exports", "types", "migrations"},
    {"errors", "utils"},
    {"seeding"},
    *({name} for name in PACKAGES if name not in ("utils", "migrations")),
    {"__main__", "__init__"},
]
LEVEL = {part: number for number, parts in enumerate(LEVELS) for part in parts}
# Migrations work on plain values, except for these.
LEVEL |= dict.fromkeys(("migrations/data", "migrations/first_release"), LEVEL["data"] + 0.5)


def get_level_name(parts) -> str:
    return name if (name := "/".join(parts[:2])) in LEVEL else parts[0]


def get_package(path: Path) -> str:
    return get_level_name(path.relative_to(ROOT).with_suffix("").parts)


def find_imported_packages(path: Path) -> set[str]:
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: imports are absolute"
            modules = [
                f"{node.module}.{alias.name}" if node.module == "anabranch" else str(node.module)
                for alias in node.names
            ]
        elif isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        else:
            continue
        names |= {get_level_name(module.split(".")[1:]) for module in modules if module.startswith("anabranch.")}
    return {name for name in names if not name.startswith("__")}


def test_every_package_is_assigned_a_dependency_level() -> None:
    assert {get_package(path) for path in ROOT.rglob("*.py")} == set(LEVEL)


def test_every_source_package_has_a_test_directory_of_the_same_name() -> None:
    folders = {
        path.parent.relative_to(Path(__file__).parent).parts[0] for path in Path(__file__).parent.glob("*/**/test_*.py")
    }
    assert folders - {"benchmarks", "cuda", "differential", "docs", "frozen"} == set(PACKAGES)


def test_package_list_in_contributing_guide_matches_package_docstrings() -> None:
    for package, line in PACKAGE_SUMMARIES:
        documented = ast.get_docstring(ast.parse((ROOT / package / "__init__.py").read_text()))
        assert documented is not None
        assert documented.splitlines()[0] == line


@pytest.mark.slow
def test_no_package_imports_a_higher_level_package() -> None:
    wrong = [
        f"{path.relative_to(ROOT)} imports {name}"
        for path in ROOT.rglob("*.py")
        if path != ROOT / "__init__.py"  # it imports the public API lazily
        for name in find_imported_packages(path)
        if LEVEL[name] > LEVEL[get_package(path)]
    ]
    assert not wrong, wrong


# `sites` belongs to the core too, but a loop without sites must load none of it.
CORE = {"utils", "comm", "optim", "strategies", "loop", "errors", "seeding", "types", "migrations", "_exports"}
# All that the core may load from the other packages, besides their lazy `__init__.py`.
INTERFACES = {
    "data": "examples lazy lazy.samples sharding tensors wrapped_rows",
    "kernels": "compression gather kernel products products.backends scalars update",
    "models": "extra_state flat frozen state",
    "objectives": "base factors label_counts model_loss sharing wrapped",
}
DILOCO_LOOP = """
import json, sys, torch, anabranch
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
with anabranch.spread(model, optimizer, "diloco --every 2") as group:
    for _ in range(5):
        model(torch.ones(4)).backward()
        optimizer.step()
    group.load_state_dict(group.state_dict())
open(f"{sys.argv[1]}/{group.rank}.json", "w").write(json.dumps(list(sys.modules)))
"""


@pytest.mark.processes
@pytest.mark.parametrize("ranks", [1, 2])
def test_spread_loads_only_the_core_and_its_interfaces(ranks, tmp_path) -> None:
    (tmp_path / "loop.py").write_text(DILOCO_LOOP)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    subprocess.run([sys.executable, *launcher * (ranks > 1), tmp_path / "loop.py", tmp_path], check=True)
    allowed = {f"{package}.{name}" for package, names in INTERFACES.items() for name in names.split()} | {*INTERFACES}
    for rank in range(ranks):
        loaded = json.loads((tmp_path / f"{rank}.json").read_text())
        ours = {name.removeprefix("anabranch.") for name in loaded if name.startswith("anabranch.")}
        assert {name for name in ours if name.partition(".")[0] not in CORE} <= allowed
        assert "strategies.diloco" in ours
        assert "sites" not in ours
        assert len(ours) + 1 <= 193
        assert not {"tyro", "numba", "pandas", "scipy", "sklearn", "mpi4py", "rich"} & {*loaded}


@pytest.mark.slow
def test_no_modules_import_each_other_in_a_cycle() -> None:
    paths = {".".join(p.relative_to(ROOT.parent).with_suffix("").parts): p for p in ROOT.rglob("*.py")}
    paths = {name.removesuffix(".__init__"): path for name, path in paths.items()}
    graph = {
        name: {
            submodule if (submodule := f"{node.module}.{alias.name}") in paths else node.module
            for node in ast.walk(ast.parse(path.read_text()))  # also in functions and under TYPE_CHECKING
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }
        for name, path in paths.items()
        if name != "anabranch"  # it imports the public API lazily
    }
    assert len(list(graphlib.TopologicalSorter(graph).static_order())) >= len(graph)


# What the source may use of these modules outside `utils/platforms.py`. Add only what works alike on all three systems.
PORTABLE = {
    "os": "F_OK O_APPEND O_CREAT O_EXCL O_RDONLY O_RDWR O_TRUNC O_WRONLY PathLike R_OK W_OK X_OK _exit access altsep "
    "chdir close cpu_count devnull dup2 environ fsdecode fsencode fspath fstat fsync getpid getppid isatty link "
    "listdir makedirs mkdir open path pathsep scandir sep stat_result strerror supports_fd walk",
    "signal": "SIGINT SIGTERM SIG_DFL SIG_IGN default_int_handler getsignal signal",
    "multiprocessing": "connection parent_process",
    "shlex": "join quote",  # only for messages
    **dict.fromkeys(("fcntl", "grp", "msvcrt", "psutil", "pty", "pwd", "resource", "select", "termios"), ""),
}
NOT_PORTABLE = re.compile(r"""["']/(proc|sys|dev/shm)[/"']|sys\.platform|CDLL\(None|pass_fds=|preexec_fn=""")
# The watchdog of `--survive` and the launcher's boot files can import only the standard library.
PLATFORM_MODULES = {ROOT / "utils/platforms.py", ROOT / "utils/watchdog.py"}
PLATFORM_MODULES |= {ROOT / "launcher/boot/anabranch_files.py", ROOT / "launcher/boot/anabranch_seeds.py"}


def find_platform_calls(source: str) -> set[str]:
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and PORTABLE.get(node.value.id):
            names.add(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            names |= {f"{alias.name}." for alias in node.names if not PORTABLE.get(alias.name)}
    parts = [name.split(".")[:2] for name in names if name.partition(".")[0] in PORTABLE]
    calls = {
        f"{module}.{name}" for module, name in parts if module in PORTABLE and name not in PORTABLE[module].split()
    }
    return calls | {match[0] for match in NOT_PORTABLE.finditer(source)}


@pytest.mark.slow
def test_only_the_platform_module_uses_calls_that_a_system_lacks() -> None:
    calls = {path: find_platform_calls(path.read_text(encoding="utf-8")) for path in ROOT.rglob("*.py")}
    assert {"fcntl.", "os.setsid", "signal.SIGHUP", '"/proc/'} <= calls[ROOT / "utils/platforms.py"]
    assert not {path: found for path, found in calls.items() if found and path not in PLATFORM_MODULES}


def is_condition(node: ast.expr) -> bool:
    is_named = re.fullmatch(r"(\w+\.)*_?((is|has|are)_\w+(\(.*\))?|(bool|any|all)\(.*\))|not .*", ast.unparse(node))
    return isinstance(node, ast.Compare) or bool(is_named)


def is_sequence(node: ast.expr) -> bool:
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
    return is_text or isinstance(node, ast.JoinedStr | ast.List | ast.Tuple | ast.ListComp)


@pytest.mark.slow
@pytest.mark.core
def test_source_has_one_fact_per_line() -> None:
    wrong = []
    for path in ROOT.rglob("*.py"):
        is_site_code = path.relative_to(ROOT).as_posix().startswith(("sites/", *LOOP_CODE))
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult):
                sides = node.left, node.right
                if any(map(is_sequence, sides)) and any(map(is_condition, sides)):
                    wrong.append(f"{path.name}: {ast.unparse(node)}")
            elif is_site_code and isinstance(node, ast.Assign):
                is_parallel = isinstance(node.value, ast.Tuple) and isinstance(node.targets[0], ast.Tuple)
                if is_parallel or len(node.targets) > 1:
                    wrong.append(f"{path.name}: {ast.unparse(node)}")
    assert not wrong


def parse_source_outside(*folders: str) -> list[tuple[str, ast.AST]]:
    """Return every node of the source outside the `folders`, with the path of its file."""
    names = {path.relative_to(ROOT).as_posix(): path for path in ROOT.rglob("*.py")}
    texts = {name: path.read_text(encoding="utf-8") for name, path in names.items() if not name.startswith(folders)}
    return [(name, node) for name, text in texts.items() if "site" in text for node in ast.walk(ast.parse(text))]


@pytest.mark.slow
@pytest.mark.core
def test_training_code_reaches_a_site_only_through_its_membership() -> None:
    wrong = []
    for name, node in parse_source_outside("sites/"):
        if isinstance(node, ast.Attribute) and node.attr in ("protocol", "update_status"):
            wrong.append(f"{name}: {ast.unparse(node)}")
        elif isinstance(node, ast.Import | ast.ImportFrom) and not name.startswith("cli/"):
            text = ast.unparse(node)
            is_exported = {alias.name for alias in node.names} <= set(anabranch.sites.__all__)
            if "anabranch.sites." in text or ("from anabranch.sites " in text and not is_exported):
                wrong.append(f"{name}: {text}")
    assert not wrong


@pytest.mark.slow
@pytest.mark.core
def test_only_open_site_assembles_a_site() -> None:
    # The parameter server has another class named Membership.
    calls = [
        (name, node.func.id)
        for name, node in parse_source_outside("strategies/parameter_server/")
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("Membership", "SiteSettings")
    ]
    assert sorted(calls) == [(OPENING, "Membership"), (OPENING, "SiteSettings")]


@pytest.mark.slow
@pytest.mark.core
def test_only_the_module_of_events_builds_their_dictionaries() -> None:
    builders = [
        name
        for name, node in parse_source_outside()
        if isinstance(node, ast.Dict)
        and name.startswith("sites/")
        and "'kind'" in map(ast.unparse, filter(None, node.keys))
    ]
    assert sorted(builders) == ["sites/log/events.py", "sites/member.py"]  # The second writes membership.jsonl.


def test_strategies_do_not_reference_a_specific_backend() -> None:
    for path in (ROOT / "strategies").rglob("*.py"):
        text = path.read_text()
        assert not any(word in text for word in ("mpi4py", "torch.distributed", "comm.mpi", "comm.simulated")), path


def test_python_files_mentioned_in_docs_exist() -> None:
    top = ROOT.parents[1]
    pages = [*top.glob("*.md"), *top.glob("benchmarks/*.md"), *top.glob("docs/**/*.md")]
    named = {
        (page, name) for page in pages for name in re.findall(r"`((?:[a-z0-9_]+/)+[a-z0-9_]+\.py)`", page.read_text())
    }
    roots = [top, ROOT, top / "src", top / "benchmarks"]
    missing = {(page.name, name) for page, name in named if not any((place / name).exists() for place in roots)}
    assert len(named) > 20
    assert not missing, missing


def test_benchmark_paths_in_docs_and_source_exist() -> None:
    top = ROOT.parents[1]
    patterns = (
        "README.md",
        "docs/**/*.md",
        "examples/*.*",
        "benchmarks/README.md",
        "benchmarks/**/*.py",
        "src/**/*.py",
    )
    named = {
        (path.name, name)
        for pattern in patterns
        for path in top.glob(pattern)
        for name in re.findall(r"(?<![\w-])benchmarks/[\w/.-]*\w", path.read_text(encoding="utf-8"))
    }
    assert len(named) > 50
    assert not {(page, name) for page, name in named if not (top / name).exists()}
