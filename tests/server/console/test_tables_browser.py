"""The Tables page in headless Chromium, against a real console and real tables."""

import time
from contextlib import closing
from types import SimpleNamespace

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at
from loopback import free_members
from playwright.sync_api import expect
from polling import DEADLINE_S
from process_harness.servers import serving
from web_harness.console import console
from web_harness.lakes import ingest_with_a_gap, times, write_tags
from web_harness.pages import MARKUP, card

from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.status.records import DISCONNECTED, Drop
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.waiting import attempts

pytestmark = pytest.mark.needs("chromium")

START, MINUTE, HOUR = 1_740_009_600_000, 60_000, 3_600_000
FIRST_HOUR = "from=2025-02-20T00:00&to=2025-02-20T01:00"
PHONE = {"width": 390, "height": 800}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tables")
    marked = {"_time": times([10**12]), "_topic_name": [MARKUP], MARKUP * 3: [1.5]}
    write_deltalake(folder / "lake/marked", pa.table(marked))
    with (
        BrokerProcess.start(folder / "broker") as broker,
        console(f"--lake={folder}/lake") as api,
    ):
        yield SimpleNamespace(url=api.url, lake=folder / "lake", broker=broker.address)


def now_ms():
    return time.time_ns() // 10**6


def cells(part, heading):
    return part.locator(f"td[data-label='{heading}']")


def chart_of(page, tag):
    return page.locator("section", has=page.get_by_role("heading", name=tag))


def shades(plot, kind):
    """Return the ranges that a plot shades."""
    expect(plot.locator(".main-svg").first).to_be_attached()
    shapes = plot.evaluate("plot => plot.layout.shapes")
    return [(each["x0"], each["x1"]) for each in shapes if each["name"] == kind]


def hover(page, plot, share):
    area = plot.locator(".nsewdrag")
    area.scroll_into_view_if_needed()
    box = area.bounding_box()
    page.mouse.move(box["x"] + box["width"] * share, box["y"] + box["height"] / 2, steps=2)


def downloaded(page):
    with page.expect_download() as saving:
        page.get_by_role("link", name="Download CSV").click()
    return saving.value.suggested_filename, saving.value.path().read_text("utf-8").splitlines()[1:]


def test_an_open_page_follows_a_new_table_through_a_restart_of_the_console(page, tmp_path):
    options = "web", f"--listen={free_members('web')['web']}", f"--lake={tmp_path}"
    began = now_ms() - 50 * MINUTE
    page.route("**/plotly.js", lambda route: route.abort(), times=1)
    with serving(*options) as printed:
        page.goto(f"{printed['url']}#tables?table=plant&topic=boiler&tag=celsius&range=1h")
        expect(page.get_by_role("heading", name="No tables")).to_be_visible()
        write_tags(tmp_path / "plant", [(began, "boiler", "celsius", 557)])
        expect(cells(page, "Maximum")).to_have_text("557")
        write_tags(tmp_path / "plant", [(began + MINUTE, "boiler", "celsius", 621)])
        expect(cells(page, "Maximum")).to_have_text("621")
        expect(cells(page, "Last value")).to_have_text("621")
    page.locator("select[name=range]").select_option("7d")
    expect(page.locator("#notice")).to_contain_text("The console is not responding")
    expect(page.locator(".stale td[data-label=Age]")).to_be_visible()
    write_tags(tmp_path / "plant", [(began - 72 * HOUR, "boiler", "celsius", 700)])
    write_tags(tmp_path / "plant", [(began, "pump", "rpm", 1)])
    with serving(*options):
        expect(cells(page, "Maximum")).to_have_text("700")
        expect(cells(page, "Last value")).to_have_text(["621", "1"])
        expect(page.locator(".stale, #notice *")).to_have_count(0)


def test_a_tables_history_with_its_gaps_and_its_view_in_the_url(page, site):
    lossy, whole = ingest_with_a_gap(site.broker, site.lake)
    page.goto(f"{site.url}#tables?table=plant")
    page.get_by_role("button", name="Show all rows").click()
    page.locator("select[name=table]").select_option(label="marked")
    page.get_by_role("checkbox", name=MARKUP, exact=True).check()
    figures = [MARKUP, *["1.5"] * 3, "1", "100 %"]
    expect(card(page, f'["{MARKUP * 3}"]').locator("td")).to_have_text(figures)
    expect(card(page, "Gaps")).to_contain_text("has no account of these readings")

    page.locator("select[name=table]").select_option(label="plant")
    chart = card(page, "n")
    expect(cells(chart, "Values")).to_have_text("51")
    page.get_by_role("checkbox", name=whole).check()
    expect(card(page, "Gaps")).to_contain_text("No gaps are known")
    expect(chart.locator(".key.gap")).to_have_count(0)
    page.get_by_role("checkbox", name=lossy).check()
    for _ in range(2):
        expect(cells(chart, "Mean")).to_have_text(["15.5", "16"])
        expect(cells(page, "What happened")).to_contain_text("9 messages are lost.")
        expect(page.get_by_role("checkbox", name=lossy)).to_be_checked()
        page.reload()

    assert shades(chart.locator(".series"), "gap") == [(at(10) / 1e6, at(20) / 1e6 + 1)]
    hover(page, chart, 0.06)
    page.mouse.down()
    hover(page, chart, 0.26)
    page.mouse.up()
    expect(cells(chart, "Maximum")).to_have_text(["8", "8"])
    assert "&from=2023-11-14T22%3A13%3A22" in page.url
    page.go_back()
    expect(cells(chart, "Maximum")).to_have_text(["30", "30"])
    page.get_by_label("From (Europe/Berlin)").fill("2023-11-14T23:13:45")
    page.get_by_role("button", name="Show", exact=True).click()
    expect(cells(chart, "Minimum")).to_have_text(["25", "25"])


def test_time_beyond_the_account_is_not_yet_known_and_an_outage_has_no_end(page, site):
    def outage(**given):
        return [Drop(topic="", reason=DISCONNECTED, start_ns=at(10), count=None, **given)]

    with closing(Plant(site.broker, site.lake, "typed")) as plant:
        bridge = Recorder(plant, shared=True)

        def ingest():
            plant.ingest(topics=[bridge.kafka_topic], payload_format="tags", table="hall")

        bridge.write(*range(1, 11))
        bridge.announce(10)
        ingest()
        view = f"table=hall&topic={bridge.source}/heat&tag=n"
        page.goto(f"{site.url}#tables?{view}&from=2023-11-14T22:13&to=2023-11-14T22:15")
        gaps = card(page, "Gaps")
        expect(gaps).to_contain_text("not yet known")
        expect(gaps).to_contain_text("known from 2023-11-14 23:13:20 to 2023-11-14 23:13:30.")
        expect(gaps).to_contain_text("account begins at 2023-11-14 23:13:20")
        assert shades(page.locator(".series"), "later") == [(at(10) / 1e6, at(100) / 1e6)]

        bridge.announce(10, until=40, drops=outage(end_ns=at(10), ongoing=True))
        ingest()
        expect(cells(gaps, "When")).to_have_text("Since 2023-11-14 23:13:30in progress")
        sentences = "The bridge lost its connection to the MQTT server. Messages may be missing."
        expect(cells(gaps, "What happened")).to_contain_text(sentences)
        expect(gaps).not_to_contain_text("No gaps")

        bridge.announce(10, until=200, drops=outage(end_ns=at(50)))
        ingest()
        expect(cells(gaps, "When")).to_contain_text("to 2023-11-14 23:14:10")
        expect(gaps).not_to_contain_text("not yet known")
    CLIENTS.sweep(0)


def test_numbers_keep_the_digits_that_distinguish_them(page, site):
    values = {
        "meter": [12345.62, 12345.71, 12345.84, 12346.05],
        "latitude": [48.137195, 48.137196, 48.137198, 48.137199],
        "constant": [7.1],
        "broken": [1.5, 1.5, 1.5, 3.4028235e38],
    }
    readings = [
        (START + n * 15 * MINUTE, "t", tag, value)
        for tag, series in values.items()
        for n, value in enumerate(series)
    ]
    write_tags(site.lake / "digits", readings)
    chosen = "".join(f"&topic=t&tag={tag}" for tag in values)
    page.goto(f"{site.url}#tables?table=digits&{FIRST_HOUR}{chosen}")
    expect(cells(page, "Minimum")).to_have_text(["12,345.62", "48.137195", "7.1", "1.5"])
    expect(cells(page, "Mean")).to_have_text(["12,345.805", "48.137197", "7.1", "8.50706e37"])
    expect(cells(page, "Maximum")).to_have_text(["12,346.05", "48.137199", "7.1", "3.40282e38"])
    expect(cells(page, "Last value")).to_have_text(
        ["3.4028235e38", "7.1", "48.137199", "12,346.05"]
    )
    assert page.locator(".scroll").evaluate_all(
        "all => all.every(each => each.scrollWidth <= each.clientWidth)"
    )
    plot = chart_of(page, "latitude").locator(".series")
    expect(plot.locator(".ytick").first).to_have_text("48.137195")
    assert plot.locator(".ytick text").first.bounding_box()["x"] >= plot.bounding_box()["x"]
    plot.locator(".point").last.scroll_into_view_if_needed()
    plot.locator(".point").last.hover(force=True)
    expect(plot.locator(".hovertext")).to_contain_text("48.137199")


def test_states_have_their_times_one_colour_each_and_a_row_for_unknown_time(page, site):
    changes = {
        "door": [(0, True), (15, False), (30, False, "Bad")],
        "fan": [(0, "OFF"), (40, "ON"), (50, MARKUP)],
        "pump": [(0, "ON"), (30, MARKUP), (50, "OFF")],
    }
    readings = [
        (START + minute * MINUTE, "t", tag, *rest)
        for tag, series in changes.items()
        for minute, *rest in series
    ]
    write_tags(site.lake / "states", readings)
    chosen = "".join(f"&topic=t&tag={tag}" for tag in changes)
    page.goto(f"{site.url}#tables?table=states&{FIRST_HOUR}{chosen}")
    door, fan, pump = (chart_of(page, tag) for tag in changes)
    expect(cells(door, "State")).to_have_text(["true", "false", "unknown"])
    expect(cells(door, "Share")).to_have_text(["25 %", "25 %", "50 %"])
    assert shades(door.locator(".series"), "unknown") == [(START + 30 * MINUTE, START + HOUR)]

    def colours(chart):
        keys = "all => all.map(it => [it.textContent, it.style.getPropertyValue('--tone')])"
        return dict(chart.locator("td .key span").evaluate_all(keys))

    assert colours(fan) == colours(pump)
    assert len(set(colours(fan).values())) == 3
    hover(page, pump, 0.65)
    expect(pump.locator(".hovertext")).to_contain_text(MARKUP)


def test_tags_are_found_drawn_in_local_time_and_downloaded(page, site):
    midnight = 1_761_429_600_000  # 26 October 2025 has 25 hours in Berlin
    readings = [(midnight, f"hall/{n}", "rpm", n) for n in range(20)]
    for hours, watts, state in ((-99, 0, "OFF"), (2, 2_000, MARKUP), (4.5, 0, "OFF")):
        when = midnight + int(hours * HOUR)
        readings += [(when, "Living room", "power", watts), (when, "Living room", MARKUP, state)]
    write_tags(site.lake / "tagged", [*readings, (None, "Cam", "value", b"abc", "replayed")])
    page.goto(f"{site.url}#tables?table=tagged&from=2025-10-25T22:00&to=2025-10-26T23:00")
    tags = card(page, "Tags")
    expect(cells(tags, "Last value").first).to_have_text("3 B replayed")
    expect(cells(tags, "Age").first).to_contain_text("≥")
    expect(tags).to_contain_text("of 23")
    tags.get_by_placeholder("Filter").fill("living")
    expect(cells(tags, "Last value")).to_have_text(["OFF", "0"])
    tags.get_by_role("checkbox", name="power").check()
    tags.get_by_role("checkbox", name=MARKUP).check()
    expect(cells(page, "State")).to_have_text(["OFF", MARKUP])
    expect(cells(page, "Time (h:min:s)")).to_have_text(["22:30:00", "2:30:00"])
    expect(cells(page, "Mean")).to_have_text("200")
    page.get_by_role("button", name="Remove").last.click()
    expect(tags.get_by_role("checkbox", name=MARKUP)).not_to_be_checked()
    page.go_back()
    expect(tags.get_by_role("checkbox", name=MARKUP)).to_be_checked()
    expect(tags.get_by_placeholder("Filter")).to_have_value("living")
    page.go_forward()
    expect(page.locator(".series")).to_have_count(1)

    expect(page.locator("input[name=to]")).to_have_value("2025-10-27T00:00")
    page.locator("input[name=to]").fill("2025-10-26T04:00")
    page.get_by_role("button", name="Show", exact=True).click()
    ticks = ["00:00", "01:00", "02:00", "02:00UTC+01:00", "03:00", "04:00"]
    expect(page.locator(".xtick")).to_contain_text(ticks)
    name, lines = downloaded(page)
    assert name == "tagged-Living-room-power.csv"
    assert [line.split(",")[1][11:] for line in lines] == ["02:00:00", "03:30:00"]

    # A link in a wide table's form, to a time without readings in the repeated hour.
    view = "column=power&device=Living+room&from=2025-10-26T01:10&to=2025-10-26T01:20"
    page.goto(f"{site.url}#tables?table=tagged&{view}")
    expect(cells(page, "Mean")).to_have_text("2,000")
    expect(chart_of(page, "power")).to_contain_text(
        "no reading in this range. Its value is that of"
    )
    expect(page.get_by_role("heading", name="No rows")).to_have_count(0)
    page.get_by_role("button", name="Show", exact=True).click()
    assert "from=2025-10-26T01%3A10%3A00" in page.url


def test_typed_times_are_downloaded_and_outlast_a_refresh_and_another_tag(page, site):
    readings = [(START + n * MINUTE, "t", tag, n) for n in range(60) for tag in ("a", "b")]
    write_tags(site.lake / "typed", [*readings, (now_ms() - 20 * HOUR, "t", "a", 99)])
    page.goto(f"{site.url}#tables?table=typed&topic=t&tag=a")
    expect(cells(page, "Maximum")).to_have_text("99")
    page.locator("input[name=from]").fill("2025-02-20T01:10")
    page.locator("input[name=to]").fill("2025-02-20T01:13")
    write_tags(site.lake / "typed", [(now_ms() - HOUR, "t", "a", 100)])
    expect(cells(page, "Maximum")).to_have_text("100")
    assert [line.split(",")[4] for line in downloaded(page)[1]] == ["10", "11", "12"]
    page.get_by_role("checkbox", name="t b").check()
    expect(cells(page, "Maximum")).to_have_text(["12", "12"])
    expect(page.locator("input[name=from]")).to_have_value("2025-02-20T01:10")


def test_a_phone_shows_the_first_readings_scrolls_over_them_and_sorts(browser, site):
    began = now_ms() - 30_000
    readings = [(began + n * 1_000, "boiler", "celsius", it) for n, it in enumerate((70, 95, 80))]
    write_tags(site.lake / "new", [*readings, (began - HOUR, "old", "value", 1, "ambiguous_time")])
    with browser.new_page(viewport=PHONE, has_touch=True, is_mobile=True) as page:
        page.set_default_timeout(DEADLINE_S * 1_000)
        page.goto(f"{site.url}#tables?table=new&topic=boiler&tag=celsius&range=24h")
        page.get_by_role("button", name="Age").tap()
        expect(cells(page, "Last value")).to_have_text(["1 ambiguous time", "80"])
        dots = page.locator(".series .point")
        expect(dots).to_have_count(3)
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
        page.locator(".nsewdrag").scroll_into_view_if_needed()
        area = page.locator(".nsewdrag").bounding_box()
        middles = [
            box["x"] + box["width"] / 2 for box in (dot.bounding_box() for dot in dots.all())
        ]
        assert area["x"] + 2 < middles[0] < middles[1] < middles[2] < area["x"] + area["width"] / 2

        x, y = area["x"] + area["width"] / 2, area["y"] + 20
        scrolled, touches = page.evaluate("scrollY"), page.context.new_cdp_session(page)
        for kind, down in (("touchStart", 0), ("touchMove", 50), ("touchMove", 150)):
            points = [{"x": x, "y": y + down}]
            touches.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points})
        assert any(page.evaluate("scrollY") < scrolled for _ in attempts(DEADLINE_S))


def test_the_tables_page_explains_a_wrong_url(page, site):
    for view, message in (
        (f"table={MARKUP}", f"has no table '{MARKUP}'"),
        ("table=marked&column=gone", "has no numeric column 'gone'"),
        ("table=marked&from=soon", "A time in the URL is invalid"),
        ("table=marked&from=2026-02-01&to=2026-01-01", "choose an end after its start"),
    ):
        page.goto(f"{site.url}#tables?{view}")
        expect(page.get_by_role("alert").first).to_contain_text(message)
