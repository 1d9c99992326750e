// Notices: the webhooks that the server sent when work needed attention, and a test of them.

import { readNotices, testNotice } from "./api.js";
import { h } from "./dom.js";
import { attempt, empty, heading, operateButton, say, tableHead, time } from "./parts.js";
import { badge } from "./states.js";
import { command } from "./welcome.js";
import { TITLES } from "./words.js";

const load = ({ signal }) => readNotices(signal);

const setUp = () => h("section.panel", { "aria-label": "Set up notices" }, h("div.block-head", h("h2", "Notices are not set up yet")),
  h("p.about", "Set the address of a webhook of yours and a secret that signs the notices, and start the server again:"),
  command("export FF_NOTICE_URL=ADDRESS"), command("export FF_NOTICE_SECRET=whsec_$(openssl rand -base64 24)"));

function row({ notice_id: id, notice: { message, page }, created_at_ms: at, state, problem }) {
  // It leads to a part of this page, and nowhere else.
  const about = page.startsWith("#/") ? h("a", { href: page }, message) : message;
  return h("tr", { key: id },
    h("td.state", badge(state)), h("td.note", { title: problem || message }, h("span", { dir: "auto" }, about), problem && h("span.bad", { dir: "auto" }, " ", problem)), h("td.when", time(at)));
}

function draw({ address, notices }, { reload }) {
  const test = async () => {
    if (await attempt(testNotice)) say("The test is on its way.");
    reload();
  };
  return [
    heading(TITLES.notices, ["The server sends a webhook when runs are stuck, fail more than usual, or wait for people for too long.", address && [" Notices go to ", h("code", address), "."]], address && operateButton("Send a test", test)),
    !address && setUp(),
    notices.length
      ? h("table.notices", tableHead("State", "Notice", "Created"), h("tbody", notices.map(row)))
      : address && empty("No notices yet", "Send a test to see that notices arrive."),
  ];
}

/** A notice under way is soon delivered or fails. */
const every = ({ notices }) => (notices.some(({ state }) => state === "waiting") ? 1_000 : 10_000);

export default { title: TITLES.notices, every, load, draw };
