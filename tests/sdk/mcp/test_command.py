"""The command line, and the check for hooks."""

import os
import sys

import pytest

import runstate_api.cli
from runstate.mcp import command, hooks
from runstate.mcp.paths import Resolver


def declared(parser):
    """Return each argument of a command and of its subcommands."""
    found = [(each.option_strings, each.metavar, each.nargs, each.help) for each in parser._actions]
    return found, {name: declared(each) for name, each in subcommands(parser).items()}


def subcommands(parser):
    return next((each.choices for each in parser._actions if isinstance(each.choices, dict)), {})


def test_both_commands_take_the_same_arguments():
    assert declared(command.parser()) == declared(subcommands(runstate_api.cli.parser())["mcp"])
    for arguments in ([], ["--run", "a", "check", "--agent", "b", "x"]):
        parsed = vars(runstate_api.cli.parser().parse_args(["mcp", *arguments]))
        del parsed["run"], parsed["version"]
        assert parsed == vars(command.parser().parse_args(arguments))


@pytest.mark.parametrize(
    "arguments", [["--lease", "2h"], ["--idle", "soon"], ["--idle", "0"], ["--root", "missing"], ["--agent", ""]]
)
def test_an_invalid_flag_is_named(arguments, capsys):
    assert command.main(arguments) == command.EXIT_USAGE
    output = capsys.readouterr()
    assert (output.out, output.err.startswith(f"runstate: {arguments[0]}")) == ("", True)


def test_a_missing_extra_gets_an_installation_hint(monkeypatch, capsys):
    monkeypatch.delitem(sys.modules, "runstate.mcp.server", raising=False)
    monkeypatch.setitem(sys.modules, "mcp.server", None)
    assert runstate_api.cli.main(["mcp"]) == command.EXIT_FAILED
    assert "pip install '.[mcp]'" in capsys.readouterr().err


def test_check_fails_for_the_locks_of_other_agents_only(settings, memory_server, monkeypatch, capsys):
    def check(*arguments):
        return runstate_api.cli.main(["mcp", "check", "--run", settings.run, *arguments])

    monkeypatch.chdir(settings.root)
    run = memory_server.client(worker="ann").scopes.join(settings.run)
    with run.claim(Resolver(settings.root).file_key("src/x.py")):
        assert [check(), check("src/y.py"), check("--agent", "ann", "src/x.py")] == [0, 0, 0]
        assert [check("src"), check("."), check("--agent", "bob", "a.py", "./src//x.py")] == [1, 1, 1]
        assert "'./src//x.py' is locked by 'ann'" in capsys.readouterr().err
        assert check("src/*.py") == command.EXIT_FAILED
        assert check("--env-file", "missing", "src/x.py") == command.EXIT_FAILED
    assert check("src/x.py") == 0


def test_a_hook_finds_the_server_of_its_client_while_that_is_registered():
    assert hooks.own_server() is None
    with hooks.registered():
        assert hooks.own_server() == os.getpid()
    assert hooks.own_server() is None
