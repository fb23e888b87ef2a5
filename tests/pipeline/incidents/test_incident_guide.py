"""The incident guide leads from an alarm to an MCAP file."""

import doctest
import json

import pytest
from loopback import free_members
from mcap.reader import make_reader
from snippets import ROOT, Snippet, run_in_shell, snippets


@pytest.mark.extended
@pytest.mark.spark
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
def test_guide_prints_what_it_shows(tmp_path, capsys, monkeypatch):
    page = (ROOT / "docs/guides/incidents.md").read_text(encoding="utf-8")
    for port, address in free_members("9092", "7401", "7402").items():
        page = page.replace(f"127.0.0.1:{port}", address)
    blocks = snippets(page)
    [job] = [block for block in blocks if block.file == "explain.py"]
    blocks.remove(job)
    run_in_shell([Snippet("sh", "", ". .venv/bin/activate\n", ""), *blocks], tmp_path)

    monkeypatch.chdir(tmp_path)
    exec(compile(job.code, job.file, "exec"), {})
    printed = capsys.readouterr().out
    assert doctest.OutputChecker().check_output(job.output, printed, doctest.ELLIPSIS), printed

    with (tmp_path / "incident.mcap").open("rb") as file:
        saved = [json.loads(message.data) for _, _, message in make_reader(file).iter_messages()]
    before = saved[: saved.index({"alarm": "too hot"})]
    aligned = [int(line.split()[2]) for line in printed.splitlines()[1:]]
    assert [each["celsius"] for each in before if "celsius" in each] == aligned
