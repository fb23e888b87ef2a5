"""The quality of imported readings, and the zone of each topic."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from orderwire.pipeline.decoding.kinds import Notation
from orderwire.pipeline.ingestion.history.options import ImportOptions

ROOT = Path(__file__).parents[3]
FIRST, SECOND = "2024-10-24T08:15:00Z", "2024-10-24T08:16:00Z"
NS, LATER_NS = 1729757700000000000, 1729757760000000000
AVEVA = (
    "DateTime,TagName,Value,Quality,QualityDetail,OPCQuality\n"
    f"{FIRST},T,71.5,0,192,192\n{SECOND},T,0,1,24,24\n"
)
WINCC = f'"VarName";"TimeString";"VarValue";"Validity"\n"T";"{FIRST}";71,5;1\n"T";"{SECOND}";0;0\n'
NIAGARA = f"Timestamp,Status,Value (°C)\n{FIRST},{{ok}} @ 10,71.5\n{SECOND},{{fault}},0\n"
SOURCES = {
    "aveva": ("AVEVA", AVEVA, "1"),
    "opc ua": (
        "OPC UA",
        f"SourceTimestamp,Value,StatusCode\n{FIRST},71.5,0\n{SECOND},0,2156658688\n",
        "2156658688",
    ),
    "wincc": ("WinCC", WINCC, "0"),
    "niagara": ("Niagara", NIAGARA, "{fault}"),
    "wide": ("Flow_Quality", f"time,T,T_Quality\n{FIRST},71.5,Good\n{SECOND},0,Bad\n", "Bad"),
}


def json_lines(line):
    values = ((FIRST, 71.5, 0), (SECOND, 0, 4))
    return "".join(json.dumps(line(*each)) + "\n" for each in values)


FORMATS = {
    "wide": f"time,T,q\n{FIRST},71.5,0\n{SECOND},0,4\n",
    "long": f"time,tag,value,Q\n{FIRST},q,71.5,0.0\n{SECOND},q,0,4.0\n",
    "logger": f"time,topic,payload,q\n{FIRST},a,71.5,0\n{SECOND},a,0,4\n",
    "json row": json_lines(lambda at, value, q: {"time": at, "tag": "T", "value": value, "q": q}),
    "payload": json_lines(lambda at, value, q: {"time": at, "T": value, "q": q}),
    "influx field": f"m T=71.5,q=0i {NS}\nm T=0,q=4i {LATER_NS}\n",
    "influx tag": f"m,q=0 T=71.5 {NS}\nm,q=4 T=0 {LATER_NS}\n",
    "influx 1": f"name,tags,time,T\nm,q=0,{NS},71.5\nm,q=4,{LATER_NS},0\n",
    "influx 2": f",_time,_value,_field,_measurement,q\n,{FIRST},71.5,T,m,0\n,{SECOND},0,T,m,4\n",
}


def readings(plant):
    """Return the readings of the first tag, without the further columns of a historian."""
    rows = plant.rows("tag", "number", "quality")
    return [row[1:] for row in rows if row[0] == rows[0][0]]


@pytest.mark.parametrize("name", SOURCES)
def test_the_guides_options_for_a_source(plant, name):
    source, content, bad = SOURCES[name]
    guide = (ROOT / "docs/guides/import.md").read_text()
    (flags,) = re.findall(rf"(?m)^\| [^|]*{source}[^|]* \| `(--.*)` \|$", guide)
    words = ["--file", plant.file(content), "--table=plant", "--topic=t", *shlex.split(flags)]
    done = plant.command("ingest", *words, "--json")
    assert (done.exit_code, json.loads(done.stdout)["warnings"]) == (0, [])
    assert readings(plant) == [(71.5, None), (0, bad)]


@pytest.mark.parametrize("name", FORMATS)
def test_a_named_quality_in_each_format(plant, name):
    done = plant.load(FORMATS[name], quality_field="q", good_quality=0)
    assert (done.errors, done.warnings) == ([], [])
    assert plant.rows("number", "quality") == [(71.5, None), (0, "4")]
    assert len(set(plant.rows("tag"))) == 1


@pytest.mark.parametrize("name", FORMATS)
def test_a_misspelt_quality_imports_nothing(plant, name):
    (error,) = plant.load(FORMATS[name], quality_field="qq").errors
    assert "no quality in 'qq'" in error
    assert plant.lake.tables() == []


def test_each_column_of_a_wide_file_can_have_a_quality(plant):
    content = f"time,a_VALUE,a_QUALITY,b_VALUE,b_QUALITY,c\n{FIRST},1,192,2,24,3\n"
    plant.load(content, tag="*_VALUE=*", quality_field="*_quality", good_quality=["192", "216"])
    assert plant.rows("tag", "quality") == [("a", None), ("b", "24"), ("c", None)]


def test_another_column_can_replace_the_usual_one(plant):
    plant.load(AVEVA, quality_field="OPCQuality", good_quality="192")
    assert readings(plant) == [(71.5, None), (0, "24")]
    assert set(plant.rows("tag")) == {("T",), ("T.Quality",), ("T.QualityDetail",)}


def test_a_line_without_a_quality_is_good_only_on_request(plant):
    content = f"time,tag,value,quality\n{FIRST},T,1,\n"
    assert "--good-quality ''" in plant.load(content, good_quality="0").errors[0]
    plant.load(content, good_quality=["0", ""])
    assert readings(plant) == [(1, None)]


def test_a_number_is_never_guessed_silently(plant):
    guessed, no_good = plant.load(AVEVA).warnings
    assert "'0' is a number" in guessed
    assert "no reading of good quality. If '0' is good" in no_good
    (warning,) = plant.load(f"time,tag,value,quality\n{FIRST},A,1,192\n{SECOND},A,2,0\n").warnings
    assert "'192' is a number" in warning
    assert readings(plant) == [(1, None), (2, "0")]


def test_misspelt_good_values_are_reported(plant):
    (warning,) = plant.load(NIAGARA, quality_field="Status", good_quality="ok").warnings
    assert "no reading of good quality. If '{ok} @ 10' is good" in warning


@pytest.mark.parametrize(
    "content",
    [
        WINCC,
        NIAGARA,
        SOURCES["wide"][1],
        json.dumps({"time": FIRST, "T": 1, "StatusCode": 0}),
        f'opcua T=1,Quality="OK (0x0)" {NS}\n',
    ],
    ids=["wincc", "niagara", "wide", "json", "line protocol"],
)
def test_a_quality_that_becomes_a_tag_is_reported(plant, content):
    (warning,) = plant.load(content).warnings
    assert "name it with --quality-field" in warning


@pytest.mark.parametrize(
    ("content", "options", "bad"),
    [
        (AVEVA, {"good_quality": "0"}, "1"),
        (WINCC, {"quality_field": "Validity", "good_quality": "1"}, "0"),
    ],
    ids=["aveva", "wincc"],
)
def test_a_wrong_quality_is_corrected_once_its_readings_are_gone(plant, content, options, bad):
    plant.load(content)
    done = plant.load(content, **options)
    assert (done.rows, ["first erase" in each for each in done.errors]) == (0, [True])
    plant.lake.delta("plant").delete("tag = 'T'")
    for _ in range(2):
        assert plant.load(content, **options).errors == []
        assert readings(plant) == [(71.5, None), (0, bad)]


def test_the_erase_command_makes_room_for_a_corrected_import(plant):
    plant.load(AVEVA)
    done = plant.command("lake", "erase", "--readings", "t", "*", "--end", "2025-01-01")
    assert done.exit_code == 0, done.output
    assert plant.load(AVEVA, good_quality="0").errors == []
    assert readings(plant) == [(71.5, None), (0, "1")]


def test_naming_the_assumed_quality_changes_nothing(plant):
    content = f"time,Value,Quality\n{FIRST},1,192\n{SECOND},2,0\n"
    plant.load(content)
    done = plant.load(content, quality_field="Quality", good_quality="192")
    assert (done.duplicates, done.errors, done.warnings) == (2, [], [])


def test_version_2_of_the_ledger(plant):
    options = {"good_quality": "0", "quality_field": "q", "tag": "T=U", "time_zone": "t=+01:00"}
    plant.load(FORMATS["wide"], **options)
    (stored,) = (plant.lake.path("plant") / "_imports").iterdir()
    shutil.copy(ROOT / "tests/compat/imports-2.json", stored)
    (error,) = plant.load(FORMATS["wide"], tag="T=U").errors
    assert "--topic t --time-zone t=+01:00 --tag T=U --quality-field q --good-quality 0" in error


@pytest.mark.parametrize(
    "line",
    [
        "time,topic,v\n2024-10-24 10:00,{},1",
        "time,topic,payload\n1729757700,{},"
        '"{{""ts"":""2024-10-24 10:00"",""values"":{{""v"":1}}}}"',
        '{{"time":"2024-10-24 10:00","topic":"{}","v":1}}',
    ],
    ids=["csv", "logger", "json"],
)
def test_each_topic_has_its_zone(plant, line):
    content = "".join(line.format(topic) + "\n" for topic in ("a/x", "b/x", "b/y"))
    zones = ["b/x=UTC", "Europe/Berlin", "b/#=-05:00"]
    done = plant.load(content, topic=None, time_zone=zones)
    assert (done.errors, done.warnings) == ([], [])
    assert plant.rows("_time") == [(f"2024-10-24 {hour}:00:00",) for hour in ("08", "10", "15")]


def test_an_import_falls_back_on_the_zones_of_the_table():
    remembered = Notation(time_zone="+01:00", topic_zones=("a=+02:00", "b=+03:00"))

    def zones(**given):
        settings = ImportOptions(remembered=remembered, **given).tag_settings()
        return [settings.zone_for(topic) for topic in "abc"]

    assert zones() == ["+02:00", "+03:00", "+01:00"]
    assert zones(topic_zones=("a=UTC",)) == ["UTC", "+03:00", "+01:00"]
    assert zones(time_zone="UTC") == ["UTC"] * 3
