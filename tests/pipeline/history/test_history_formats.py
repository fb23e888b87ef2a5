"""The files that other programs export."""

import gzip
import json
from random import Random

import pytest

from orderwire.pipeline.ingestion.history import blocks, decoding, text_files
from orderwire.pipeline.ingestion.history.options import ImportOptions

AT = "2024-10-24T08:15:00Z"
NS = 1729757700000000000
SHEET = 'Datum;Uhrzeit;°C;note\r\n24.10.2024;10:15;21,5;"a;""b""\nc"\r\n;;;\r\n'
SHEETS = {
    "plain": SHEET,
    "bom and sep": "\ufeffsep=;\r\n" + SHEET,
    "title": "Boiler log\nDate:;24.10.2024\nTime;local\n\n" + SHEET,
    "mac": SHEET.replace("\r\n", "\r"),
    "cp1252": SHEET.encode("cp1252"),
    "utf-16 in gzip": gzip.compress(SHEET.encode("utf-16")),
}
SERIES = [("t", "boiler.temp{line=1,site=a b}", 21.5, None, None)]
LAYOUTS = {
    "wide": (
        f"humidity,time,E.Power,state\n40,{AT},,ON\n",
        [("t", "humidity", 40, None, None), ("t", "state", None, "ON", None)],
    ),
    "other name": (f"Horodatage\ta\n{AT}\t01.00\n", [("t", "a", 1, "01.00", None)]),
    "pandas": (f",ts,device,a\n0,{AT},d7,1\n", [("t/d7", "a", 1, None, None)]),
    "R": (f'"date","a"\n"1","{AT}",2\n', [("t", "a", 2, None, None)]),
    "joined": (
        f"time,a,b\n{AT},1,\n\ufeffb,Time,a\n2,{AT},\n",
        [("t", "a", 1, None, None), ("t", "b", 2, None, None)],
    ),
    "historian": (
        f"TagName,Time,Value,Quality\n#1 pump,{AT},3,192\nTime,{NS},,Bad\n",
        [("t", "#1 pump", 3, None, None), ("t", "Time", None, None, "Bad")],
    ),
    "home assistant": (
        f"entity_id,state,last_changed,temperature\nclimate.a,heat,{AT},20\nsensor.b,5,{AT}\n",
        [
            ("t/climate.a", "temperature", 20, None, None),
            ("t/climate.a", "value", None, "heat", None),
            ("t/sensor.b", "value", 5, None, None),
        ],
    ),
    "messages": (f'time,topic,payload\n{AT},a/b,"{{""x"":1}}"\n', [("a/b", "x", 1, None, None)]),
    "download": (
        f"\ufeff_time,_local_time,topic,tag,number,text,quality\n{AT},x,a,'=b,,'@c,replayed\n",
        [("a", "=b", None, "@c", "replayed")],
    ),
    "influx 1 server": (f'name,tags,time,temp\nboiler,"line=1,site=a\\ b",{NS},21.5\n', SERIES),
    "influx 1 shell": (f'name,tags,time,temp\nboiler,"x=,line=1,site=a b",{NS},21.5\n', SERIES),
    "influx 2": (
        "#datatype,string,long,dateTime,double,string,string,string,string\n"
        ",result,table,_time,_value,_field,_measurement,site,line\n"
        f",,0,{AT},21.5,temp,boiler,a b,1\n",
        SERIES,
    ),
    "influx 2 pivoted": (
        "#group,false,false,false,true,true,true,false\n"
        f",result,table,_time,_measurement,site,line,temp\n,,0,{AT},boiler,a b,1,21.5\n",
        SERIES,
    ),
    "line protocol": (f"boiler,site=a\\ b,line=1 temp=21.5 {NS}\n", SERIES),
    "payload": ('{"Time":"24/10/2024 08:15Z","E":{"P":5}}', [("t", "E.P", 5, None, None)]),
    "senml": ('[{"bn":"a:","bt":1729757700,"n":"b","v":1}]', [("t", "a:b", 1, None, None)]),
    "timed payload": (
        json.dumps({"topic": "a", "payload": {"ts": NS, "x": 1}}),
        [("a", "x", 1, None, None)],
    ),
}


@pytest.mark.parametrize("name", SHEETS)
def test_a_spreadsheet(plant, name):
    charset = "cp1252" if name in ("cp1252", "bom and sep", "utf-16 in gzip") else None
    assert plant.load(SHEETS[name], time_zone="Europe/Berlin", charset=charset).errors == []
    assert plant.rows("_time", "tag", "number", "text") == [
        ("2024-10-24 08:15:00", "note", None, 'a;"b"\nc'),
        ("2024-10-24 08:15:00", "°C", 21.5, None),
    ]


def test_every_line_is_in_the_stated_character_set(plant):
    content = f"time,a\n{AT},Â°\n{AT},°\n".encode("cp1252")  # the first value is valid UTF-8 too
    assert plant.load(content, charset="cp1252").errors == []
    assert set(plant.rows("text")) == {("Â°",), ("°",)}


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_layout(plant, name):
    content, expected = LAYOUTS[name]
    assert plant.load(content).errors == []
    assert plant.rows("topic", "tag", "number", "text", "quality") == expected
    assert set(plant.rows("_time", "_offset")) == {("2024-10-24 08:15:00", None)}


def test_the_databases_of_an_export_stay_apart(plant):
    export = "# DDL\nCREATE DATABASE a WITH NAME autogen\n# DML\n"
    for database, policy in (("a", "autogen"), ("a", "year"), ("b", "autogen")):
        export += f"# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}\n"
        export += f'log text="one\n# \\"two\\"" {NS}\n'
    assert plant.load(export, topic=None).errors == []
    assert plant.rows("topic", "text") == [(it, 'one\n# "two"') for it in ("a", "a/year", "b")]


def test_the_topic_takes_columns_and_the_name_of_the_file(plant):
    content = f"time,room,a\n{AT},hall,1\n{AT},attic,2\n"
    assert plant.load(content, "north.csv", topic="{file}/{room}").warnings == []
    assert plant.rows("topic", "tag", "number") == [("north/attic", "a", 2), ("north/hall", "a", 1)]
    assert "{COLUMN}" in plant.load(content).warnings[0]


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (f"time,a\n{AT},1\n", {"topic": None}, "line 2: it names no topic"),
        (f"time,a\n{AT},1\n", {"topic": "{b}"}, "no value for '{b}'"),
        (f"time,a\n{AT},1\n", {"time_field": "at"}, "header has a column 'at'"),
        (f"{AT},1\n{AT},2\n", {}, "add a header"),
        (f"time,a,a\n{AT},1,2\n", {}, "'a' twice"),
        (f"time,,b\n{AT},1,2\n", {}, "without a name"),
        (f"time,a\n{AT},21,5\n", {}, "3 instead of 2"),
        (SHEET.encode("cp1252"), {}, "--charset cp1252"),
        (b"PK\x03\x04", {}, "save it as CSV"),
        ('{"a":1}', {}, "line 1: it has no time"),
        ('{"time":"2024-03-31T02:30:00","a":1}', {"time_zone": "CET"}, "append its offset"),
        ('{"values":[{"id":"a","v":1,"t":"03/04/2024"}]}', {}, "--date-order"),
        (json.dumps([{"time": AT, "a": 1}]), {}, "jq -c"),
        (json.dumps({"tst": AT, "topic": "a", "retain": 1, "payload": "1"}), {}, "retained"),
        ("cpu idle=1\n", {}, "no timestamp"),
    ],
)
def test_a_refusal_names_its_remedy(plant, content, options, message):
    (error,) = plant.load(content, **options).errors
    assert message in error
    assert "old.csv" in error
    assert plant.lake.tables() == []


def test_a_bad_line_costs_no_other(plant, monkeypatch):
    monkeypatch.setattr(text_files, "LINE_CHARACTERS_MAX", 50)
    values = ['"open', "1", '"2"', "x" * 200, '3" pipe', "\0", '"open', "4"]
    done = plant.load("time,a\n" + "".join(f"{AT},{each}\n" for each in values))
    assert [each.split(", ")[1][:6] for each in done.errors] == ["line 2", "line 5", "line 7"]
    assert done.errors[0].endswith("(2 lines: 2, 8)")
    assert plant.rows("number", "text") == [(1, None), (2, None), (4, None), (None, '3" pipe')]


def test_damaged_files_fail_no_task_and_every_line_is_counted(plant):
    random, options = Random(1), ImportOptions(topic="t")
    pieces = [*'",;\n\r\\{}[]#= \0\t-', "", "\\ud800", "é", "1e999", "time", "null"]
    for text in [SHEET, *(content for content, _ in LAYOUTS.values())] * 20:
        for _ in range(random.randint(1, 4)):
            at = random.randrange(len(text))
            text = text[:at] + random.choice(pieces) + text[at + random.randint(0, 3) :]
        file = blocks.TextFile(plant.file(text), len(text.encode()))
        divided = blocks.divide(plant.folder, options, file)
        tally = divided.tally
        for block in divided.blocks:
            tally.extend(decoding.decode(plant.folder, options, NS // 1_000, {}, block).tally)
        counted = tally.imported + tally.skipped + tally.refused.count
        assert divided.damage or counted == len(text.encode().splitlines()), text


@pytest.mark.parametrize(
    ("date", "clock", "line"),
    [
        ("Fecha", "Hora", "24/10/2024;1;08:15"),
        ("Date", "Heure", "2024-10-24;1;8:15 AM"),
        ("From (date)", "From (time)", "24.10.2024;1;08:15:00"),
        ("Datum", "Tijd", "20241024;1;08:15:00,0"),
    ],
)
def test_a_time_of_day_with_an_unknown_name_is_not_taken_for_a_reading(plant, date, clock, line):
    content = f"{date};a;{clock}\n{line}\n"
    (error,) = plant.load(content).errors
    assert f"'{date}+{clock}'" in error
    assert plant.load(content, time_field=f"{date}+{clock}", time_zone="UTC").errors == []
    assert plant.rows("_time", "tag") == [("2024-10-24 08:15:00", "a")]


def test_a_daily_reading_can_be_a_time_of_day(plant):
    plant.load("Date,sunrise\n2024-10-24,07:52\n", time_field="Date", time_zone="UTC")
    assert plant.rows("_time", "text") == [("2024-10-24 00:00:00", "07:52")]


@pytest.mark.parametrize(
    ("content", "part"),
    [
        ("Date,Time,AM/PM,a\n2024-10-24,8:15,PM,1\n", "AM/PM"),
        ("Timestamp,half,a\n2024-10-24 08:15:00,p.m.,1\n", "half"),
        ("Date,Hour Ending,a\n2024-10-24,8,1\n", "Hour Ending"),
        ('{"date": "2024-10-24", "hour": 8, "a": 1}\n', "hour"),
        ('{"date": "2024-10-24", "at": "08:15", "tag": "a", "value": 1}\n', "at"),
    ],
)
def test_a_time_that_another_column_completes_is_refused(plant, content, part):
    done = plant.load(content)
    assert [f"a part of its time is in '{part}'" in each for each in done.errors] == [True]
    assert done.imported_lines == 0


def test_a_shift_is_no_part_of_a_complete_time(plant):
    plant.load("Time,shift\n2024-10-24 14:00,PM\n2024-10-25T08:00:00Z,AM\n", time_zone="UTC")
    assert plant.rows("text") == [("PM",), ("AM",)]


def test_influxdbs_defaults_fill_the_empty_cells(plant):
    lines = [
        "#default,_result,,,7,idle,cpu,a",
        ",result,table,_time,_value,_field,_measurement,host",
    ]
    lines += [",,0,2024-10-24T08:15:00Z,,,,", ",,0,2024-10-24T08:16:00Z,1,,,b"]
    assert plant.load("\n".join(lines) + "\n").errors == []
    assert plant.rows("tag", "number") == [("cpu.idle{host=a}", 7), ("cpu.idle{host=b}", 1)]
