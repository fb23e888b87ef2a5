"""Which files count as changed, and which tests are close to them."""

import pytest
from selection.changes import SAME_FOLDER, SAME_PACKAGE, UNRELATED, Changes, product_digest
from selection.rules import SelectionError
from selection_harness import Project

pytestmark = pytest.mark.needs("git")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.delenv("CI_BASE", raising=False)
    return Project(tmp_path, {})


def test_without_a_base_the_recent_commits_count_unless_everything_passed_since(project):
    commits = [project.commit({f"{hour}.txt": ""}, hour) for hour in (0, 1, 10, 11, 12)]
    project.write({"0.txt": "edited", "né w.txt": ""})
    uncommitted = {"0.txt", "né w.txt"}
    recent = {"10.txt", "11.txt", "12.txt"}
    for passed in ("", commits[0], "f" * 40):
        assert Changes.find(passed, project.folder).paths == recent | uncommitted
    assert Changes.find(commits[3], project.folder).paths == {"12.txt"} | uncommitted


def test_a_branch_is_compared_with_its_upstream_or_the_named_base(project, monkeypatch):
    first = project.commit({"0.txt": ""})
    project.commit({"1.txt": ""}, 1)
    project.git("checkout", "-q", "--track", "-b", "work")
    project.commit({"2.txt": ""}, 2)
    project.commit({"20.txt": ""}, 20)
    assert Changes.find("", project.folder).paths == {"2.txt", "20.txt"}
    monkeypatch.setenv("CI_BASE", first[:8])
    assert Changes.find("", project.folder).paths == {"1.txt", "2.txt", "20.txt"}
    monkeypatch.setenv("CI_BASE", "absent")
    with pytest.raises(SelectionError, match="CI_BASE=absent is not a commit"):
        Changes.find("", project.folder)


def test_only_new_and_edited_functions_have_changed_when_a_file_moves(project):
    same, edited = "def test_same(): assert f(1)\n", "def test_edited(): assert f({})\n"
    project.commit({"tests/test_a.py": "from a import f\n" + same + edited.format(2)})
    project.git("rm", "-q", "tests/test_a.py")
    added = "def test_added(): assert f(4)\n"
    project.commit({"tests/b/test_a.py": "from b import f\n" + same + edited.format(3) + added}, 10)
    changes = Changes.find("", project.folder)
    names = ("same", "edited", "added")
    found = [name for name in names if changes.has_function(f"tests/b/test_a.py::test_{name}")]
    assert found == ["edited", "added"]


def test_a_test_is_close_to_the_changed_files_that_it_names(project):
    texts = {
        "tests/a/test_folder.py": ("from orderwire.broker.log.segment import X", SAME_FOLDER),
        "tests/a/test_harness.py": ("from lake_harness.rows import X", SAME_FOLDER),
        "tests/a/test_page.py": ('blocks("guides/plant.md")', SAME_FOLDER),
        "tests/b/test_fixtures.py": ("", SAME_FOLDER),
        "tests/a/test_package.py": ("from orderwire.broker.login import X", SAME_PACKAGE),
        "tests/a/broker/test_named.py": ("", SAME_PACKAGE),
        "tests/a/test_other.py": ("from orderwire.pipeline import plant", UNRELATED),
    }
    project.write({file: text for file, (text, _) in texts.items()})
    changed = {"src/orderwire/broker/log/index.py", "tests/support/lake_harness/tags.py"}
    changed |= {"docs/guides/plant.md", "tests/b/conftest.py"}
    distances = Changes("", "", frozenset(changed)).distances(texts, project.folder)
    assert distances == {file: distance for file, (_, distance) in texts.items()}


def test_results_outlast_only_changes_of_test_files_and_costs(project):
    project.commit({"src/a.py": "", "tests/test_a.py": ""})
    before = product_digest(project.folder)
    project.commit({"tests/test_a.py": "fixed", "tests/costs.toml": ""})
    assert product_digest(project.folder) == before
    project.write({"src/a.py": "uncommitted"})
    assert product_digest(project.folder) != before
