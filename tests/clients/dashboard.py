"""Does the daily tasks of an operator in the dashboard, in Chromium. Usage: dashboard.py URL DIRECT TOKEN CLIENT

URL is the dashboard behind a proxy, and DIRECT the same one without it. CLIENT is a connected client; if it is empty,
the program only looks at a cluster with eight ranges. The test that starts this program plants the problems that the
tasks are about. Prints `watching` when the test may stop a node, and `passed` at the end. With the variable PICTURES,
saves a picture of each page in that folder.
"""

import itertools
import os
import re
import socket
import sys
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from playwright.sync_api import Browser, Locator, Page, Request, expect, sync_playwright

URL, DIRECT, TOKEN, CLIENT = sys.argv[1:]
PAGES = {
    "overview": "/ui/overview",
    "week": "/ui/overview?span=week",
    "cluster": "/ui/cluster",
    "backups": "/ui/backups",
    "bridges": "/ui/bridges",
    "bridge": "/ui/bridge?name=center",
    "tenant": "/ui/overview?tenant=acme",
    "acl": "/ui/acl?action=publish&topic=a",
    "trace": "/ui/trace?topic=plant/%23",
    "balancers": "/ui/balancers",
    "clients": "/ui/clients?order=sends",
    "offline": "/ui/client?id=meter-33",
    "client": f"/ui/client?id={CLIENT}",
    "events": "/ui/events",
    "topics": "/ui/topics?topic=plant/press/state",
    "streams": "/ui/streams?stream=plant",
    "stream": "/ui/stream?name=plant",
    "dropped": "/ui/dropped",
    "bans": "/ui/bans",
    "users": "/ui/users",
    "tokens": "/ui/tokens",
    "messages": "/ui/messages",
}
TIMEOUT = 240_000
# An operator must find each answer with at most so many clicks from the overview.
CLICKS_MAX = 4
AXE = Path(__file__).parent.parent / "node_modules/axe-core/axe.min.js"
WIDTHS = (1280, 390)
PICTURES = os.environ.get("PICTURES")

Scheme = Literal["light", "dark"]


class Visit:
    """Begins at the overview, and counts the clicks of a person."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.clicks = 0
        page.goto(f"{URL}/ui/overview")

    def click(self, target: Locator) -> None:
        self.clicks += 1
        assert self.clicks <= CLICKS_MAX, f"{target} needs more than {CLICKS_MAX} clicks"
        target.click()

    def go(self, name: str) -> None:
        self.click(self.page.get_by_role("navigation", name="Pages").get_by_role("link", name=name, exact=True))


def log_in(page: Page, token: str) -> None:
    page.goto(URL)
    page.get_by_label("Token").fill(token)
    page.get_by_label("Token").press("Enter")
    expect(page.locator("#nodes .card")).to_have_count(3)


def find_out_why_a_device_is_offline(page: Page) -> None:
    """The device was banned before it ever got in. The operator then lets it in again."""
    visit = Visit(page)
    visit.go("Clients")
    page.get_by_label("Search by client id").fill("METER-3")
    page.keyboard.press("Enter")
    visit.click(page.get_by_role("link", name="meter-33", exact=True))
    reason = page.get_by_role("region", name="Why it is not connected")
    expect(reason).to_contain_text("an operator has banned this client id")
    expect(reason).to_contain_text("127.0.0.1:")
    page.get_by_role("button", name="Remove the ban on meter-33").click()
    expect(page.get_by_role("status")).to_contain_text("The ban was removed")
    expect(page.locator("#bans")).to_be_hidden()


def find_the_device_that_sends_most(page: Page) -> None:
    visit = Visit(page)
    visit.go("Clients")
    visit.click(page.get_by_role("link", name="Sent/s"))
    expect(page.locator("#list tbody th").first).to_have_text("press")


def find_who_was_refused(page: Page) -> None:
    visit = Visit(page)
    visit.go("Events")
    visit.click(page.get_by_role("link", name="refused connections in the last hour"))
    expect(page.locator("#list tbody tr").first).to_contain_text("meter-33")


def find_two_devices_with_one_client_id(page: Page) -> None:
    visit = Visit(page)
    notes = page.locator("#notes")
    expect(notes).to_contain_text("hmi-7 connected")
    visit.click(notes.get_by_role("link", name="Open hmi-7"))
    advice = page.get_by_role("region", name="Needs attention")
    expect(advice).to_contain_text("Give each device a client id of its own")


def publish_to_nobody(page: Page) -> None:
    """Checks that publishing doesn't reload the page, which would end its subscription."""
    visit = Visit(page)
    visit.go("Try it")
    # The script of the page shows this form when it is ready.
    expect(page.locator("#subscribe")).to_be_visible()
    page.get_by_label("Topic", exact=True).fill("nobody/listens")
    page.get_by_role("button", name="Publish").press("Enter")
    expect(page.locator("#published")).to_contain_text("Published to nobody/listens")
    expect(page.locator("#published")).to_contain_text("Nobody received it")


def subscribe_at_a_silent_port(browser: Browser, page: Page) -> None:
    """Checks that the page says why no messages come: here, because another program listens at the port."""
    context = browser.new_context(storage_state=page.context.storage_state())
    page = context.new_page()
    page.clock.install()
    page.goto(f"{URL}/ui/messages")
    says = page.locator("#says")
    expect(says).to_contain_text("the node has no wsListener")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        page.get_by_label("Broker URL").fill(f"ws://127.0.0.1:{silent.getsockname()[1]}/mqtt")
        page.get_by_role("button", name="Subscribe").click()
        expect(says).to_have_text("Connecting…")
        page.clock.fast_forward(15_000)
        expect(says).to_contain_text("does not answer (connecting)")
    context.close()


def disconnect(page: Page) -> None:
    """Finds a client by part of its name and disconnects it, with the keyboard alone."""
    page.goto(f"{URL}/ui/clients")
    page.get_by_label("Search by client id").fill(CLIENT[1:].upper())
    page.keyboard.press("Enter")
    page.get_by_role("link", name=CLIENT, exact=True).press("Enter")
    page.get_by_text("Disconnect…").press("Enter")
    page.get_by_role("button", name="Disconnect client").press("Enter")
    expect(page.get_by_role("status")).to_contain_text(f"{CLIENT} was disconnected")


def ban_a_user_and_undo_it(page: Page) -> None:
    visit = Visit(page)
    visit.go("Access")
    visit.click(page.get_by_role("link", name="Bans"))
    page.get_by_text("Add ban…").click()
    page.get_by_label("What to ban").select_option("user")
    page.get_by_label("Client id, username or address").fill("<b>ann</b>")
    page.get_by_role("button", name="Ban", exact=True).click()
    row = page.get_by_role("row").filter(has_text="<b>ann</b>")
    row.get_by_role("button", name="Remove").click()
    expect(page.locator("h1")).to_have_text("There are no bans.")


def submit(page: Page, dialog: str, button: str, fields: dict[str, str]) -> None:
    """Opens a dialog, unless `dialog` is empty, fills in fields by their labels, and presses a button."""
    if dialog:
        page.get_by_text(f"{dialog}…").click()
    for label, value in fields.items():
        page.get_by_role("textbox", name=re.compile(f"^{label}")).fill(value)
    page.get_by_role("button", name=button, exact=True).click()


def set_up_a_tenant(page: Page) -> None:
    """Creates a tenant with a quota and a user. A refused form must keep the input and say why."""
    visit = Visit(page)
    visit.go("Cluster")
    visit.click(page.get_by_role("link", name="Tenants"))
    submit(page, "Create tenant", "Create tenant", {"Name": "acme", "Quota for queues": "1,5 GB"})
    expect(page.get_by_role("alert")).to_contain_text("comma")
    look_at(page, "refused", WIDTHS[::-1])
    submit(page, "", "Create tenant", {"Quota for queues": "1.5 GB"})
    expect(page.locator("#quotas")).to_contain_text("1.5 GB")
    visit.go("Access")
    page.get_by_text("Add user…").click()
    page.get_by_label("Only these topics").check()
    submit(page, "", "Add user", {"Username": "<b>ann</b>", "Password": "secret", "May publish to": "site/%u/#"})
    expect(page.get_by_role("row").filter(has_text="<b>ann</b>")).to_contain_text("site/%u/#")


def set_and_check_the_acl(page: Page) -> None:
    page.goto(f"{URL}/ui/acl")
    rules = "rules:\n  - {deny: publish, topics: secret}\n  - {allow: all, topics: ['#', '$stream/#']}"
    page.get_by_label("Rules in YAML").fill(rules)
    submit(page, "Apply rules", "Apply rules", {})
    expect(page.get_by_role("status")).to_have_text("The rules are in force on all nodes.")
    expect(page.get_by_label("Rules in YAML")).to_have_value(rules)
    submit(page, "", "Check", {"Topic or filter": "secret"})
    expect(page.get_by_role("status")).to_contain_text("Denied by the cluster's rules, rule 1, line 2")
    page.get_by_text("Remove all rules…").click()
    page.keyboard.press("Escape")
    submit(page, "Remove all rules", "Remove rules", {})
    expect(page.locator("h1")).to_have_text("The cluster has no ACL rules.")


def add_a_bridge(page: Page, remote: str) -> None:
    visit = Visit(page)
    visit.go("Bridges")
    visit.click(page.get_by_role("link", name="Add bridge"))
    page.get_by_label("Topic filter").first.fill("up/#")
    page.get_by_label("Remote prefix").first.fill("hall/")
    submit(page, "", "Save bridge", {"Name": "center", "URL": remote})
    expect(page.locator("h1")).to_have_text("1 of 1 bridge connected.")


def look_at_another_node(page: Page) -> str:
    """Returns the URL of the node's listener."""
    visit = Visit(page)
    visit.click(page.locator("#nodes").get_by_role("link").nth(1))
    expect(page.locator("#usage .card").filter(has_text="CPU")).to_contain_text("%")
    expect(page.get_by_role("row").filter(has_text="apiServerConfig.token")).to_contain_text("***")
    assert TOKEN not in page.content(), "the page shows a secret"
    look_at(page, "node", WIDTHS[::-1])
    return page.locator("#listeners code").first.inner_text()


def take_a_node_out_and_back(page: Page) -> None:
    visit = Visit(page)
    visit.go("Cluster")
    page.get_by_text("Drain a node for maintenance…").click()
    page.get_by_role("button", name="Drain node").click()
    expect(page.locator("#nodes")).to_contain_text(re.compile("Draining|Drained"))
    page.get_by_role("button", name="End maintenance").click()
    expect(page.get_by_role("button", name="End maintenance")).to_have_count(0)


def read_topics(page: Page) -> None:
    """Checks that a message that looks like markup is shown as text."""
    visit = Visit(page)
    visit.go("Topics")
    page.get_by_label("Topic or filter").fill("retained/#")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("retained/<img src=x>")
    assert page.locator("main img").count() == 0, "the text of a client became markup"


def trace_the_busiest_topic(page: Page) -> None:
    visit = Visit(page)
    visit.go("Topics")
    visit.click(page.locator("#traffic").get_by_role("link", name="Trace plant/press/state"))
    expect(page.locator("#steps")).to_contain_text("received with QoS 1")


def read_the_history_of_a_topic(page: Page) -> None:
    visit = Visit(page)
    visit.go("Streams")
    expect(page.locator("#streams")).to_contain_text("archive")
    visit.click(page.get_by_role("button", name="Show"))
    expect(page.locator("main")).to_contain_text("<script>alert(1)</script>")
    assert page.locator("main img").count() == 0, "the text of a client became markup"


def skip_the_backlog_of_a_group(page: Page) -> None:
    """Checks that a seek names the unread messages that it discards, and asks."""
    visit = Visit(page)
    visit.go("Streams")
    visit.click(page.get_by_role("link", name="plant", exact=True))
    submit(page, "Seek", "Seek", {"New position": "now"})
    expect(page.get_by_role("alert")).to_contain_text("that the group archive has not read")
    page.get_by_label("Discard them").check()
    submit(page, "", "Seek", {})
    expect(page.get_by_role("status")).to_contain_text("The group archive was moved")


def give_a_viewer_access(browser: Browser, page: Page) -> None:
    """Creates a token for somebody who may only look. Pages without a proxy then show no button for a change."""
    visit = Visit(page)
    visit.go("Access")
    visit.click(page.get_by_role("link", name="Tokens"))
    page.get_by_text("Create token…").click()
    page.get_by_label("Name of the person").fill("wall")
    page.get_by_role("button", name="Create token").click()
    secret = page.locator(".secret").inner_text()
    page.reload()
    assert page.locator(".secret").count() == 0, "a reload has replaced the new token"
    viewer = browser.new_context(extra_http_headers={"Authorization": f"Bearer {secret}"}).new_page()
    for name, path in PAGES.items():
        answer = viewer.goto(DIRECT + path)
        if name == "tokens":
            assert answer is not None and answer.status == 403, "a viewer sees the tokens"
            continue
        forms = viewer.locator("form[method=post]").count()
        assert forms == 0, f"a viewer sees {forms} forms on {path} that change something"
    viewer.context.close()


def look_at_all(browser: Browser, page: Page) -> None:
    """Checks that each page fits its screen, is accessible, and has its content without scripts."""
    state = page.context.storage_state()
    plain = browser.new_context(java_script_enabled=False, storage_state=state).new_page()
    for path in PAGES.values():
        plain.goto(URL + path)
        assert plain.locator("h1").inner_text(), f"{path} is empty without scripts"
    plain.goto(f"{URL}/ui/messages")
    assert not plain.get_by_label("Password").is_visible(), "the browser could send the MQTT password in the URL"
    plain.context.close()
    print("plain done", flush=True)
    page = browser.new_context(storage_state=state).new_page()
    for name, path in PAGES.items():
        page.goto(URL + path)
        look_at(page, name, WIDTHS, ("light", "dark"))
    page.context.close()
    print("pages done", flush=True)


def look_at(page: Page, name: str, widths: tuple[int, ...], schemes: tuple[Scheme, ...] = ("light",)) -> None:
    """Checks the open page in each width, with alternating color schemes. Colors don't depend on the width."""
    page.add_script_tag(path=AXE)
    for width, scheme in zip(widths, itertools.cycle(schemes)):
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme)
        view = f"{name}-{width}-{scheme}"
        if PICTURES:
            page.screenshot(path=f"{PICTURES}/{view}.png", full_page=True)
        wide = page.evaluate("document.documentElement.scrollWidth > innerWidth")
        assert not wide, f"{view} is wider than the screen"
        # By default, axe also describes each element that passes.
        found = page.evaluate("axe.run({resultTypes: ['violations']}).then((result) => result.violations)")
        faults = [f"{it['id']}: {it['help']}: {it['nodes'][0]['html']}" for it in found]
        assert not faults, f"{view}: {faults}"


def look_at_eight_ranges(page: Page) -> None:
    """Checks the pages that show the ranges, in a cluster of four nodes."""
    page.set_extra_http_headers({"Authorization": f"Bearer {TOKEN}"})
    page.goto(f"{DIRECT}/ui/overview")
    expect(page.locator("#nodes .card")).to_have_count(4)
    expect(page.locator('#nodes .card .leader[title*="session store range"]')).to_have_count(8)
    look_at(page, "ranges", WIDTHS)
    for name in ("cluster", "streams", "backups", "trace"):
        page.goto(DIRECT + PAGES[name])
        look_at(page, f"ranges-{name}", (390,))


def main() -> None:
    with sync_playwright() as playwright:
        options = ["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"]
        browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=options)
        page = browser.new_page(viewport={"width": 1280, "height": 900})
        page.set_default_timeout(TIMEOUT)
        expect.set_options(timeout=TIMEOUT)
        faults: list[str] = []
        host = urlsplit(URL).netloc

        def look(request: Request) -> None:
            if urlsplit(request.url).netloc not in (host, ""):
                faults.append(f"the page sent a request to another host: {request.url}")

        page.on("request", look)
        page.on("pageerror", lambda error: faults.append(str(error)))
        if not CLIENT:
            look_at_eight_ranges(page)
            assert not faults, faults
            print("passed")
            return
        log_in(page, TOKEN)
        find_two_devices_with_one_client_id(page)
        find_out_why_a_device_is_offline(page)
        find_the_device_that_sends_most(page)
        find_who_was_refused(page)
        publish_to_nobody(page)
        subscribe_at_a_silent_port(browser, page)
        disconnect(page)
        ban_a_user_and_undo_it(page)
        print("clients done", flush=True)
        read_topics(page)
        trace_the_busiest_topic(page)
        read_the_history_of_a_topic(page)
        skip_the_backlog_of_a_group(page)
        print("messages done", flush=True)
        add_a_bridge(page, look_at_another_node(page))
        set_up_a_tenant(page)
        set_and_check_the_acl(page)
        give_a_viewer_access(browser, page)
        print("tasks done", flush=True)
        look_at_all(browser, page)
        take_a_node_out_and_back(page)
        page.goto(f"{URL}/ui/overview")
        expect(page.locator("#troubles")).to_be_hidden()
        print("watching", flush=True)
        # The open page must show the failed node without a reload.
        expect(page.locator("#troubles")).to_be_visible()
        expect(page.locator("#nodes")).to_contain_text("Unreachable")
        look_at(page, "outage", WIDTHS)
        assert not faults, faults
        browser.close()
    print("passed")


main()
