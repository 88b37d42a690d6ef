"""Install this checkout in the ways that users may choose, and do the main job with each.

    python scripts/try_installs.py [DIST]

Without DIST it tries `pip install git+URL` and the command in the README of the client. DIST holds
a wheel and an sdist of each package, for all other ways. No package of this repository is asked
for by its name, which an index could answer. All environments are temporary, lie outside the
checkout, and have this Python or the newest that is found.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from workspace import PACKAGES, ROOT, dependencies, drop_user_settings, install_command

# Behind a name, an older pip takes no URL without a host.
URL = ROOT.as_uri().replace("file://", "git+file://localhost")
COMMANDS = ["vaylix", "vaylix-bench", "vaylix-client", "vaylix-tui"]
PORTS = ("vaylix-consul", "vaylix-resp")
# The last pip of Debian 12 and the first that a new environment of Python 3.11 had.
OLD_PIP = "pip==22.3.1"
SOURCE_SUFFIXES = (".py", ".pyi", ".pyx", ".pxi", ".pxd", ".h", ".lua", ".tcss")
WITHOUT_COMPILER = "pip install, from sdists and without a compiler"
# Plugins, with the module that loads their library.
LAZY_PLUGINS = {"vaylix-jwt": "vaylix_jwt._verifier", "vaylix-s3": "vaylix_s3._store"}


def run(*command: object, **variables: str) -> str:
    """Run a command outside the checkout; show what it printed only if it fails."""
    words = [str(word) for word in command]
    finished = subprocess.run(
        words,
        cwd=tempfile.gettempdir(),
        # Bytecode for the tools of each build would take pip longer than all else.
        env=os.environ | {"PIP_COMPILE": "0"} | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if finished.returncode:
        raise SystemExit(f"{' '.join(words)}\n{finished.stdout}")
    return finished.stdout


def pythons() -> list[str]:
    """Return the interpreters that are tried: this one, and one of each newer version."""
    found = [sys.executable]
    for minor in range(sys.version_info.minor + 1, 16):
        finished = subprocess.run(
            ["uv", "python", "find", "--no-python-downloads", f"3.{minor}"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            check=False,
        )
        if finished.returncode == 0:
            found.append(finished.stdout.strip())
    return found


def wheels(dist: Path, project: Path) -> list[Path]:
    """Return the wheels of the packages that a project of this repository is or needs."""
    names = sorted(dependencies(project) | ({project.name} & set(PACKAGES)))
    return [path for name in names for path in dist.glob(f"{name.replace('-', '_')}-*.whl")]


def install_as_documented(home: Path, package: str) -> None:
    """Run the command of a README in a new environment; fail if a package came from an index."""
    run(sys.executable, "-m", "venv", home)
    arguments = [word.replace("git+URL", URL) for word in install_command(package)]
    run(home / "bin" / "pip", "install", *arguments)
    for installed in home.glob("lib/*/site-packages/vaylix*.dist-info"):
        assert (installed / "direct_url.json").exists(), f"{installed.name} is from an index"


def do_main_job(home: Path, readme: Path, server: Path | None = None) -> None:
    """Run the example of a README, against a server where it needs one."""
    command = server or home / "bin" / "vaylix"
    run(home / "bin" / "python", ROOT / "scripts" / "run_readme.py", readme, command)


def use_alone(home: Path, package: str, server: Path) -> None:
    """Import a package, and run its example or else its command."""
    readme = ROOT / "packages" / package / "README.md"
    run(home / "bin" / "python", "-c", f"import {package.replace('-', '_')}")
    if package in PORTS:
        # Its example needs a Redis client or curl.
        check_whole(home, (package,))
    elif package in LAZY_PLUGINS:
        check_plugin(home, package)
    elif "```python" in readme.read_text(encoding="utf-8"):
        do_main_job(home, readme, server)
    elif package in COMMANDS:
        run(home / "bin" / package, "--help")


def check_plugin(home: Path, package: str) -> None:
    """Fail unless an installation has the plugin and its library."""
    listed = run(home / "bin" / "vaylix", "plugins", "list")
    assert f"({package}): in use" in listed, listed
    run(home / "bin" / "python", "-c", f"import {LAZY_PLUGINS[package]}")


def check_compiled(home: Path) -> None:
    """Fail unless an installation has the native modules and those of mypyc."""
    version = run(home / "bin" / "vaylix", "--version")
    assert "native module: on" in version, version
    code = "from vaylix_server.app.build_info import ALL_IS_COMPILED; assert ALL_IS_COMPILED"
    run(home / "bin" / "python", "-c", code)


def check_whole(home: Path, ports: tuple[str, ...] = PORTS) -> None:
    """Fail unless an installation of the server is compiled, and has the plugins of these ports."""
    check_compiled(home)
    for source in ROOT.glob("packages/*/src/**/*.pyx"):
        _, package, _, *module = source.relative_to(ROOT).with_suffix("").parts
        if package in ports or package not in PORTS:
            run(home / "bin" / "python", "-c", f"import {'.'.join(module)}")
    listed = run(home / "bin" / "vaylix", "plugins", "list")
    for port in ports:
        assert f"({port}): in use" in listed, listed


def check_archives(dist: Path) -> None:
    """Fail unless each sdist has all sources, and each wheel all compiled modules."""
    for package in PACKAGES:
        home = ROOT / "packages" / package
        project = tomllib.loads((home / "pyproject.toml").read_text(encoding="utf-8"))
        stem = f"{package.replace('-', '_')}-{project['project']['version']}"
        with tarfile.open(dist / f"{stem}.tar.gz") as sdist:
            packed = {name.removeprefix(f"{stem}/") for name in sdist.getnames()}
        sources = {
            str(path.relative_to(home))
            for path in home.glob("src/**/*")
            if path.suffix in SOURCE_SUFFIXES
        }
        assert sources <= packed, f"the sdist of {package} lacks {sorted(sources - packed)}"
        (path,) = dist.glob(f"{stem}-*.whl")
        with zipfile.ZipFile(path) as wheel:
            built = {name.partition(".")[0] for name in wheel.namelist() if name.endswith(".so")}
        compiled = [name for name in sources if name.endswith(".pyx")]
        compiled += project["tool"].get("vaylix", {}).get("mypyc", [])
        modules = {name.removeprefix("src/").partition(".")[0] for name in compiled}
        assert modules <= built, f"{path.name} lacks {sorted(modules - built)}"
    print("sdists and wheels are complete", flush=True)


def try_packages(work: Path, dist: Path) -> None:
    """Install each wheel with pip, and only what it depends on."""
    # The server comes first: the example of the client talks to it.
    for package in sorted(PACKAGES, key=lambda name: name != "vaylix-server"):
        home = work / package
        run(sys.executable, "-m", "venv", home)
        run(home / "bin" / "pip", "install", *wheels(dist, ROOT / "packages" / package))
        if package == "vaylix-postgres":
            # A plugin, whose main job needs a database.
            listed = run(home / "bin" / "vaylix", "plugins", "list")
            assert "--data-engine: postgres" in listed, listed
        else:
            use_alone(home, package, work / "vaylix-server" / "bin" / "vaylix")
        if package == "vaylix-server":
            check_compiled(home)
            run(home / "bin" / "vaylix-client", "--help")  # The server tells people to type that.
        print(f"{package} works alone", flush=True)


def try_oldest(work: Path, dist: Path) -> None:
    """Install each wheel alone with the oldest dependencies that it allows, and use it.

    In a shared environment, other packages' bounds and the test tools would hide a wrong one.
    """
    for package in sorted(PACKAGES, key=lambda name: name != "vaylix-server"):
        home, folder = work / f"oldest-{package}", ROOT / "packages" / package
        run("uv", "venv", f"--python={sys.executable}", home)
        run(
            *("uv", "pip", "install", f"--python={home}", "--no-sources", *wheels(dist, folder)),
            *("--resolution=lowest-direct", f"--requirements={folder / 'pyproject.toml'}"),
        )
        use_alone(home, package, work / "oldest-vaylix-server" / "bin" / "vaylix")
        print(f"{package} works with its oldest dependencies", flush=True)


def try_git(work: Path) -> None:
    """Install the repository with pip, as most users do."""
    home = work / "git"
    install_as_documented(home, "vaylix-server")
    check_whole(home)
    do_main_job(home, ROOT / "README.md")
    print("pip install git+URL works", flush=True)


def try_libraries(work: Path, packages: list[str], server: Path) -> None:
    """Install each library alone as its README says, and run the example there."""
    for package in packages:
        install_as_documented(work / f"readme-{package}", package)
        use_alone(work / f"readme-{package}", package, server)
        print(f"the command in the README of {package} works", flush=True)


def try_readmes(work: Path) -> None:
    """Run the commands of all READMEs but that of the server, which `try_git` runs."""
    home = work / "option"
    install_as_documented(home, "vaylix-postgres")
    listed = run(home / "bin" / "vaylix", "plugins", "list")
    assert "--data-engine: postgres" in listed, listed
    print("vaylix[postgres] brings the data engine", flush=True)
    for package in LAZY_PLUGINS:
        install_as_documented(work / f"extra-{package}", package)
        check_plugin(work / f"extra-{package}", package)
        print(f"an extra of vaylix brings {package}", flush=True)
    libraries = [name for name in PACKAGES if "#subdirectory" in install_command(name)[0]]
    try_libraries(work, libraries, home / "bin" / "vaylix")


def try_everything(work: Path, dist: Path) -> None:
    """Install everything at once: from sdists, and from the repository."""
    url = f"git+{ROOT.as_uri()}"
    from_sdists = ["--no-cache-dir", *map(str, sorted(dist.glob("*.tar.gz")))]
    newest = pythons()[-1]
    # Each further version of Python means minutes of compiling. An old pip knows no new one.
    ways = {
        WITHOUT_COMPILER: [newest, "pip", *from_sdists],
        "pip install, from sdists": [sys.executable, "pip", *from_sdists],
        f"{OLD_PIP}, install git+URL": [sys.executable, OLD_PIP, url],
        "uv pip install git+URL": [newest, "uv", url],
    }
    for number, (way, (python, installer, *what)) in enumerate(ways.items()):
        home = work / f"way-{number}"
        run(python, "-m", "venv", home)
        if installer == "uv":
            run("uv", "pip", "install", f"--python={home / 'bin' / 'python'}", *what)
        else:
            run(home / "bin" / "pip", "install", "--upgrade", installer)
            variables = {"CC": "false"} if way == WITHOUT_COMPILER else {}
            run(home / "bin" / "pip", "install", *what, **variables)
        if way == WITHOUT_COMPILER:
            version = run(home / "bin" / "vaylix", "--version")
            assert "slower" in version, version
        else:
            check_whole(home)
        do_main_job(home, ROOT / "README.md")
        print(f"{way} works with {python}", flush=True)


def try_plugins(work: Path, dist: Path) -> None:
    """Install the example plugins beside a server, and serve with them."""
    home, example = work / "plugins", ROOT / "examples" / "plugins" / "vaylix-example"
    run(sys.executable, "-m", "venv", home)
    run(home / "bin" / "pip", "install", *wheels(dist, example), example)
    listed = run(home / "bin" / "vaylix", "plugins", "list")
    assert "unix (vaylix-example): in use" in listed, listed
    do_main_job(home, example / "README.md")
    print("the example plugins work", flush=True)


def try_tool(work: Path) -> None:
    """Install the commands alone, as `uv tool` does, and run one as `uvx` does."""
    commands, tools = work / "commands", work / "tools"
    url = f"git+{ROOT.as_uri()}"
    run("uv", "tool", "install", url, UV_TOOL_DIR=str(tools), UV_TOOL_BIN_DIR=str(commands))
    assert sorted(path.name for path in commands.iterdir()) == COMMANDS
    do_main_job(tools / "vaylix", ROOT / "README.md", commands / "vaylix")
    print("uv tool install git+URL works", flush=True)
    run("uv", "tool", "run", "--isolated", f"--from={url}", "vaylix", "--version")
    print("uvx --from git+URL works", flush=True)


def main() -> None:
    """Try the usual ways, or all others, two at a time."""
    drop_user_settings()
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(2) as pool:
        work = Path(directory).resolve()
        if len(sys.argv) == 1:
            try_git(work)
            try_libraries(work, ["vaylix-client"], work / "git" / "bin" / "vaylix")
            return
        dist = Path(sys.argv[1]).resolve()
        check_archives(dist)
        from_dist = (try_everything, try_packages, try_oldest, try_plugins)
        trials = [
            *(pool.submit(way, work, dist) for way in from_dist),
            *(pool.submit(way, work) for way in (try_readmes, try_tool)),
        ]
        for trial in trials:
            trial.result()


if __name__ == "__main__":
    main()
