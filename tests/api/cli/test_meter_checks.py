"""`runstate meter` refuses a command that would leak a gateway's key or bypass it, and accepts each remedy."""

import json
import os
import re
import shlex
from contextlib import nullcontext

import pytest

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.meter.checks import check_command
from runstate_api.cli.meter.variables import PROVIDERS, provider_urls

URL = "https://gateway.test/s3cret"
CLAUDE = json.dumps({"env": {"ANTHROPIC_BASE_URL": URL}})
OVERRIDE = """--settings '{"env":{"ANTHROPIC_BASE_URL":"{ANTHROPIC_BASE_URL}"}}'"""
CODEX = "codex -c 'openai_base_url={OPENAI_BASE_URL}'"
CODEX_GATEWAY = {"~/.codex/config.toml": f'model_provider = "gw"\n[model_providers.gw]\nbase_url = "{URL}"'}
CODEX_ROUTED = "codex -c 'model_providers.gw.base_url={OPENAI_BASE_URL}'"
OPENCODE = {"../opencode.jsonc": '{"provider": {"openai": {/* ours */ "options": {"baseURL": "URL",}}}} // end'}
ROUTED = """OPENCODE_CONFIG_CONTENT='{"provider":{"openai":{"options":{"baseURL":"{env:OPENAI_BASE_URL}"}}}}'"""
LEAK, BYPASS = "names another server", "would bypass"
YAML_FORMS = (
    f'"openai-api-base": {URL}',
    f"openai-api-base : {URL}",
    f"openai-api-base:\n  {URL}",
    f"openai-api-base: >-\n  {URL}",
    f"  model: gpt-5\n  openai-api-base: {URL}",
)


def gemini(kind):
    return {"~/.gemini/settings.json": json.dumps({"security": {"auth": {"selectedType": kind}}})}


# The files, then `VARIABLES -- BASE_URLS -- COMMAND`, and a part of the refusal.
CASES = [
    *(({".env": f"{name}=URL"}, "-- -- python", f"{name} in") for each in PROVIDERS for name in each.suffixes),
    ({"../.env.local": "export OPENAI_BASE_URL='URL' # ours"}, "-- -- node", LEAK),
    ({"../crew/.env": "OPENAI_BASE_URL=URL", "../crew/src/main.py": ""}, "-- -- python ../crew/src/main.py", LEAK),
    ({"prod.env": "OPENAI_BASE_URL=URL"}, "-- -- node --env-file=prod.env", LEAK),
    ({".env": "OPENAI_BASE_URL=${GATEWAY}/v1"}, "-- -- python", LEAK),
    ({".env": "OPENAI_BASE_URL=https://api.openai.com.gateway.test"}, "-- -- python", LEAK),
    ({".env": "OPENAI_BASE_URL=URL"}, "ANTHROPIC_BASE_URL=URL -- -- python", LEAK),
    ({".env": "OPENAI_BASE_URL=URL"}, "-- OPENAI_BASE_URL=URL -- python", None),
    ({".env": "OPENAI_BASE_URL=URL"}, "OPENAI_API_BASE=URL -- -- python", None),
    (
        {".env": "OPENAI_BASE_URL=https://api.openai.com/v1\nOPENAI_API_BASE=\n#GEMINI_API_BASE=URL"},
        "-- -- python",
        None,
    ),
    ({".env/pyvenv.cfg": ""}, f"-- -- python {'x' * 5000}", None),
    ({}, "AZURE_OPENAI_ENDPOINT=URL -- -- node", "For Azure"),
    ({}, "AZURE_OPENAI_ENDPOINT=URL -- AZURE_OPENAI_ENDPOINT=URL -- node", "For Azure"),
    ({}, "AZURE_OPENAI_ENDPOINT=URL -- AZURE_OPENAI_ENDPOINT=URL OPENAI_BASE_URL=URL -- node", None),
    ({"~/.config/anthropic/configs/work.json": '{"base_url": "URL"}'}, "-- -- python", LEAK),
    ({".env": "base_url=http://localhost:3000"}, "-- -- python", None),
    ({}, "-- -- claude -p gemini", None),
    ({}, "-- -- npm run codex", None),
    ({}, "-- -- uv run agent.py --model gemini", None),
    ({}, "-- -- env A=/b nice -n 5 gemini", "selectedType"),
    ({"~/.claude/settings.json": CLAUDE}, "ANTHROPIC_BASE_URL=URL -- -- claude", "settings.json"),
    ({"~/.claude.json": CLAUDE}, "-- -- npx -y @anthropic-ai/claude-code@latest", BYPASS),
    ({"../.claude/settings.local.json": CLAUDE}, "-- -- /bin/claude", BYPASS),
    ({"[x]/settings.json": CLAUDE}, "CLAUDE_CONFIG_DIR=[x] -- -- claude", BYPASS),
    ({"mine.json": CLAUDE}, "-- -- claude --settings=mine.json", BYPASS),
    ({"~/.claude/settings.json": CLAUDE}, f"-- -- claude {OVERRIDE}", LEAK),
    ({"~/.claude/settings.json": CLAUDE}, f"-- ANTHROPIC_BASE_URL=URL -- claude {OVERRIDE}", None),
    ({"~/.claude/settings.json": CLAUDE}, "-- -- python crew.py claude", None),
    ({"~/.claude/settings.json": "{"}, "-- -- claude", "settings.json: it is not valid JSON"),
    ({"~/.claude/settings.json": "\n"}, "-- -- claude", None),
    ({"mine.conf": CLAUDE}, "-- -- claude --settings mine.conf", BYPASS),
    ({}, "-- -- claude -p '{not JSON'", None),
    ({}, "CLAUDE_CODE_USE_BEDROCK=1 -- -- claude", BYPASS),
    ({}, "CLAUDE_CODE_USE_BEDROCK=0 CLAUDE_CODE_USE_POWERSHELL_TOOL=1 -- -- claude", None),
    ({}, "CLAUDE_CODE_USE_BEDROCK=1 -- ANTHROPIC_BEDROCK_BASE_URL=URL -- claude", None),
    ({}, "-- -- codex -c openai_base_url=URL", "codex ignores"),
    ({}, f"-- -- {CODEX}", None),
    ({"~/.codex/work.config.toml": 'openai_base_url = "URL"'}, f"-- -- {CODEX} -p work", LEAK),
    (CODEX_GATEWAY, f"-- OPENAI_BASE_URL=URL -- {CODEX}", BYPASS),
    (CODEX_GATEWAY, f"-- -- {CODEX_ROUTED}", LEAK),
    (CODEX_GATEWAY, f"-- OPENAI_BASE_URL=URL -- {CODEX_ROUTED}", None),
    (CODEX_GATEWAY, f"-- OPENAI_BASE_URL=URL -- {CODEX_ROUTED.replace('.gw.', '.old.')}", BYPASS),
    ({}, f"-- -- {CODEX_ROUTED}", "codex ignores"),
    ({}, "-- -- gemini", "security.auth.selectedType"),
    (gemini("oauth-personal"), "-- -- gemini", BYPASS),
    (gemini("gemini-api-key"), "-- -- gemini", None),
    (gemini("gemini-api-key") | {"../.gemini/.env": "GOOGLE_GEMINI_BASE_URL=URL"}, "-- -- gemini", LEAK),
    (OPENCODE, "-- -- opencode", BYPASS),
    ({}, f"{ROUTED} -- -- opencode", LEAK),
    ({}, f"{ROUTED.replace('openai', 'ours')} -- -- opencode -m ours/x", LEAK),
    ({}, f"{ROUTED} -- OPENAI_BASE_URL=URL -- opencode -m google/x", BYPASS),
    (OPENCODE, f"{ROUTED} -- OPENAI_BASE_URL=URL -- opencode", None),
    ({"opencode.json": '{"model": "google/gemini"}'}, "-- -- opencode", BYPASS),
    ({"opencode.json": '{"model": "google/gemini"}'}, "-- -- opencode run -m openai/gpt-5", None),
    ({"opencode.json": '{"provider": {"ours": {"api": "URL"}}}'}, "-- -- opencode", BYPASS),
    ({"opencode.json": '{"provider": {"ours": {"api": "URL"}}}'}, "-- -- opencode -m openai/gpt-5", None),
    *(
        ({}, f"-- -- {launcher} codex", "codex ignores")
        for launcher in ("pnpm exec", "npm exec", "yarn dlx", "poetry run", "python3.12 -m")
    ),
    ({".env": "OPENAI_BASE_URL: 'URL'"}, "-- -- node", LEAK),
    ({".env.development.local": "OPENAI_BASE_URL=URL"}, "-- -- npx next dev", LEAK),
    ({".env.production": "OPENAI_BASE_URL=URL"}, "-- -- bun run agent.ts", LEAK),
    ({".aider.conf.yml": "set-env:\n# ours\n- A=b\n- OPENAI_API_BASE=URL"}, "-- -- aider", LEAK),
    ({".aider.conf.yml": "set-env: [A=b, 'OPENAI_API_BASE=URL']"}, "-- -- aider", LEAK),
    ({".aider.conf.yml": "set-env:\n  # - OPENAI_API_BASE=URL\nalias:\n  - OPENAI_API_BASE=URL"}, "-- -- aider", None),
    *(({".aider.conf.yml": text}, "-- -- aider", LEAK) for text in YAML_FORMS),
    ({".aider.conf.yml": "set-env: OPENAI_API_BASE=URL"}, "-- -- aider", LEAK),
    ({".aider.conf.yml": "# openai-api-base: 'URL'"}, "-- -- aider", None),
    ({".aider.conf.yml": f"openai-api-base:{URL}"}, "-- -- aider", "not a YAML mapping"),
    ({".aider.conf.yml": f"a: b\n\topenai-api-base: {URL}"}, "-- -- aider", "conf.yml: it is not valid YAML"),
    ({"aiderrc": "openai-api-base: 'URL'"}, "-- -- aider -c aiderrc", LEAK),
    ({"~/.codex/config.toml": f"openai_base_url = {URL}"}, f"-- -- {CODEX}", "config.toml: it is not valid TOML"),
    ({}, f"{ROUTED.replace('}}', '}')} -- -- opencode", "OPENCODE_CONFIG_CONTENT: it is not valid JSON"),
    ({"opencode.json.bak": '{"baseURL": "{env:OPENAI_BASE_URL}"}'}, "-- -- opencode", None),
    ({".env": f'OPENAI_BASE_URL="{URL}'}, "-- -- node", "line with OPENAI_BASE_URL is malformed"),
    ({".env": 'A="b\nOPENAI_BASE_URL=URL\nC="d"'}, "-- -- node", "line with OPENAI_BASE_URL is malformed"),
    ({".env": "source ~/.secrets\nA='b'c"}, "-- -- node", None),
    ({".env": "source ~/.secrets\nOPENAI_BASE_URL=URL"}, "-- -- node", LEAK),
    ({"OURS.YML": "openai-api-base: 'URL'"}, "-- -- aider -c OURS.YML", LEAK),
    ({".aider.conf.yml": "openai-api-base: 'URL'"}, "-- -- aider", LEAK),
    ({".env": "OPENAI_BASE_URL=URL"}, "-- OPENAI_BASE_URL=URL -- python -m aider", BYPASS),
    (
        {".env": "OPENAI_BASE_URL=URL"},
        "-- OPENAI_BASE_URL=URL -- aider --set-env OPENAI_BASE_URL={OPENAI_BASE_URL}",
        None,
    ),
]


def with_url(text):
    return text.replace("=URL", f"={URL}").replace('"URL"', f'"{URL}"').replace("'URL'", f"'{URL}'")


def check(line):
    variables, flags, command = (shlex.split(part) for part in f" {with_url(line)}".split(" --", 2))
    environ = {"PATH": os.getcwd()} | dict(each.split("=", 1) for each in variables)
    check_command(command, environ, *provider_urls(environ, flags))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (folder := tmp_path / "repository" / "project").mkdir(parents=True)
    monkeypatch.chdir(folder)
    return folder


@pytest.mark.parametrize(("files", "line", "refusal"), CASES, ids=[f"{[*case[0]]} {case[1][:60]}" for case in CASES])
def test_command_is_refused_only_with_a_cause(project, files, line, refusal):
    for name, text in files.items():
        (path := project / os.path.expanduser(name)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(with_url(text))
    if refusal is None:
        check(line)
    else:
        with pytest.raises(CommandError, match=refusal) as raised:
            check(line)
        assert "s3cret" not in str(raised.value)


def test_file_that_is_not_utf_8_is_refused_until_every_server_is_chosen(project, capsys):
    (project / ".env").write_text(f"OPENAI_BASE_URL={URL}", encoding="utf-16")
    with pytest.raises(CommandError, match=r"\.env: it is not UTF-8 text\. Save it as UTF-8") as raised:
        check("-- OPENAI_BASE_URL=URL -- node")
    suggested = " ".join(re.findall(r"--base-url ([^ `]+)", str(raised.value)))
    check(f"-- OPENAI_BASE_URL=URL {suggested} -- node")
    assert f"warning: failed to read {project / '.env'}" in capsys.readouterr().err


def test_env_file_that_is_a_pipe_does_not_block_the_check(project):
    os.mkfifo(project / ".env")
    with pytest.raises(CommandError, match="For Azure"):
        check("AZURE_OPENAI_ENDPOINT=URL -- -- python")


@pytest.mark.parametrize(
    ("version", "config", "command", "refusal"),
    [
        ("1.19.0", "", "opencode run -m openai/gpt-5", None),
        ("opencode v2.2.5", "", "opencode run --standalone", "ignores the variables"),
        ("opencode v2.2.5", ROUTED, "npx @opencode/cli@latest run", "its version 2.2.*add --standalone"),
        ("opencode v2.2.5", ROUTED, "opencode run --standalone -m anthropic/claude", "ignores the variables"),
        ("opencode v2.2.5", ROUTED, "opencode run --standalone -m openai/gpt-5", None),
        (
            "opencode v2.2.5",
            ROUTED.replace("provider", "providers").replace("options", "settings"),
            "opencode --standalone",
            None,
        ),
    ],
)
def test_opencode_2_must_be_configured_and_standalone(project, version, config, command, refusal):
    program = project / command.split()[0]
    program.write_text(f"#!/bin/sh\necho {version}")
    program.chmod(0o700)
    with pytest.raises(CommandError, match=refusal) if refusal else nullcontext():
        check(f"{config} -- OPENAI_BASE_URL=URL -- {command}")


@pytest.mark.parametrize(("encoding", "warning"), [("utf-8", LEAK), ("utf-16", "is not UTF-8 text")])
def test_env_file_of_a_mode_only_warns_if_the_command_may_not_read_it(project, capsys, encoding, warning):
    (project / ".env.production").write_text(f"OPENAI_BASE_URL={URL}", encoding=encoding)
    check("-- -- npm start")
    assert warning in capsys.readouterr().err
