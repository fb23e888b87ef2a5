"""`--tag` gives imported readings the names of the live ones.

The files in `exports` have the fields that Telegraf's `mqtt_consumer` makes of `LIVE`. InfluxDB 1.6
wrote the CSV files, as the result of `SELECT * FROM mqtt_consumer GROUP BY *` or of that query
without groups. The exporter of `influx_inspect` 1.8 wrote `export.lp`. `annotated.csv` follows the
documentation of InfluxDB 2.
"""

import json
import re
import shlex
from pathlib import Path

import pytest
from lake_harness.tag_rows import records_of, row_maker

from orderwire.pipeline.errors import OptionError

GUIDE = Path(__file__).parents[3] / "docs/guides/import.md"
EXPORTS = Path(__file__).parent / "exports"
AT = "2024-10-24T08:15:00Z"
NS = 1729757700000000000
READING = ("topic", "tag", "number", "text")
LIVE = [
    (
        "tele/heater/SENSOR",
        '{"ENERGY":{"Total":80,"Power":[1500,20.5]},"DS18B20":{"Temperature":21.5}}',
    ),
    (
        "tele/heater/SENSOR",
        '{"ENERGY":{"Total":80.25,"Power":[1400,0]},"DS18B20":{"Temperature":22}}',
    ),
    (
        "zigbee2mqtt/Living room, north",
        '{"battery_low":false,"battery":87,"update":{"installed_version":3}}',
    ),
    ("shellies/pump/relay/0/power", "41.5"),
]


@pytest.mark.parametrize(
    "name",
    [
        "export.lp",
        "shell.csv",
        "server.csv",
        "server_ungrouped.csv",
        "shell_ungrouped.csv",
        "annotated.csv",
    ],
)
def test_the_guide_joins_telegrafs_history_with_the_live_series(plant, name):
    (recipe,) = re.findall(
        r"orderwire (ingest --file telegraf.*?)```", GUIDE.read_text(), re.DOTALL
    )
    words = shlex.split(recipe.replace("\\\n", "").replace("telegraf.csv", str(EXPORTS / name)))
    done = plant.command(*words, "--tag", "update_*=update.*", "--json")
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["warnings"] == []
    records = records_of(LIVE)
    (live,) = row_maker(records).decode(records)
    expected = [tuple(row[column] for column in READING) for row in live.to_pylist()]
    imported = plant.rows(*READING)
    if "ungrouped" in name:  # without groups, InfluxDB's tags look like fields
        expected += [(topic, "host", None, "nas") for topic, _ in LIVE]
    assert sorted(imported) == sorted(expected)


@pytest.mark.parametrize(
    ("content", "tag", "expected"),
    [
        (f"time,a,b\n{AT},1,2\n", "b=x.y", [("a", 1), ("x.y", 2)]),
        (f"time,room,a\n{AT},hall,1\n", "{file}.{room}.{field}", [("old.hall.a", 1)]),
        (f"time,Point,Reading\n{AT},flow,1\n", "Reading={Point}", [("flow", 1)]),
        (f"time,tag,value\n{AT},A_b_c,1\n", "*_*=*/*", [("A/b_c", 1)]),
        (f"time,tag,value\n{AT},a,1\n", "x.{tag}", [("x.a", 1)]),
        (f"time,{{b}}*\n{AT},1\n", "*=x.*", [("x.{b}*", 1)]),
        (f"time,a\n{AT},1\n", "*=ns=2;s=*", [("ns=2;s=a", 1)]),
        (json.dumps({"time": AT, "E": {"P": 1}}), "E.*=F.*", [("F.P", 1)]),
        (
            json.dumps({"_time": AT, "topic": "opc", "tag": "1.T", "number": 1}),
            "plc1.{field}",
            [("plc1.1.T", 1)],
        ),
        (
            f"cpu,host=a,topic=b idle=1 {NS}\n",
            "{measurement}.{field}{host={host}}",
            [("cpu.idle{host=a}", 1)],
        ),
        (f'name,tags,time,a\ncpu,"x=y",{NS},1\n', "{measurement}.{x}.{field}", [("cpu.y.a", 1)]),
    ],
)
def test_a_rule_in_each_format(plant, content, tag, expected):
    done = plant.load(content, tag=tag)
    assert (done.errors, done.warnings) == ([], [])
    assert plant.rows("tag", "number") == expected


@pytest.mark.parametrize("tag", ["a=", "=b", "a=*", "x.*", "a\nb", ["{field}", "x"]])
def test_a_wrong_rule_is_refused(plant, tag):
    with pytest.raises(OptionError, match=r"write it like|write one as"):
        plant.load(f"time,a\n{AT},1\n", tag=tag)


def test_a_misspelt_rule_is_reported(plant):
    content = f"time,ENERGY_Total\n{AT},1\n"
    (error,) = plant.load(content, tag="{feild}").errors
    assert "no value for '{feild}' in --tag" in error
    (warning,) = plant.load(content, tag="Energy_*=ENERGY.*").warnings
    assert "'Energy_*=ENERGY.*' named no reading" in warning


def test_corrected_rules_add_only_the_readings_with_new_names(plant):
    content = f"time,a,E_b\n{AT},1,2\n"
    plant.load(content)
    done = plant.load(content, tag="E_*=E.*")
    assert (done.rows, done.duplicates, done.errors) == (1, 1, [])
    assert ["other tags before" in each for each in done.warnings] == [True]
    again = plant.load(content, tag="E_*=E.*")
    assert (again.rows, again.warnings) == (0, [])


def test_new_rules_do_not_hide_another_zone(plant):
    content = "time,a,b\n2024-10-24 08:15,1,2\n"
    plant.load(content, time_zone="UTC")
    (error,) = plant.load(content, tag="a=c", time_zone="+02:00").errors
    assert "the table has this line" in error
