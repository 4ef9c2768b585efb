// @ts-check
// Publishes messages without a reload of the page, which would end the subscription. The subscriber is a minimal
// MQTT 3.1.1 client: it subscribes to one topic filter with QoS 0, and shows the messages.
"use strict";

const ROWS = 200;
const KEEP_ALIVE = 60;
/** Time limit for each step until the broker has accepted the subscription, in milliseconds. */
const TIMEOUT = 15000;
const text = new TextEncoder();

/**
 * Encodes a text with its length in front (MQTT 3.1.1 §1.5.3).
 * @param {string} value
 * @returns {number[]}
 */
function prefixed(value) {
  const bytes = text.encode(value);
  return [bytes.length >> 8, bytes.length & 255, ...bytes];
}

/**
 * Encodes a packet: its first byte, the length of the rest (MQTT 3.1.1 §2.2.3), and the rest.
 * @param {number} first
 * @param {number[]} rest
 * @returns {Uint8Array<ArrayBuffer>}
 */
function packet(first, rest) {
  const length = [];
  let left = rest.length;
  do {
    const digit = left % 128;
    left = Math.floor(left / 128);
    length.push(left > 0 ? digit | 128 : digit);
  } while (left > 0);
  return new Uint8Array([first, ...length, ...rest]);
}

/**
 * @param {string} user
 * @param {string} password
 */
function connect(user, password) {
  // A password needs a user name, which may be empty (MQTT 3.1.1 §3.1.2.9).
  const hasUser = user !== "" || password !== "";
  const id = `dashboard-${crypto.getRandomValues(new Uint32Array(1))[0].toString(16)}`;
  const flags = 2 | (hasUser ? 128 : 0) | (password ? 64 : 0);
  const login = [...(hasUser ? prefixed(user) : []), ...(password ? prefixed(password) : [])];
  return packet(0x10, [...prefixed("MQTT"), 4, flags, 0, KEEP_ALIVE, ...prefixed(id), ...login]);
}

/** Assembles packets from the parts in which they arrive. */
class Reader {
  bytes = new Uint8Array(0);

  /**
   * @param {ArrayBuffer} piece
   * @returns {Generator<{ first: number, rest: Uint8Array }>}
   */
  *read(piece) {
    const joined = new Uint8Array(this.bytes.length + piece.byteLength);
    joined.set(this.bytes);
    joined.set(new Uint8Array(piece), this.bytes.length);
    this.bytes = joined;
    for (;;) {
      let [at, length, factor] = [1, 0, 1];
      for (;;) {
        if (at >= this.bytes.length) return;
        const digit = this.bytes[at++];
        length += (digit & 127) * factor;
        factor *= 128;
        if (digit < 128) break;
      }
      if (this.bytes.length < at + length) return;
      yield { first: this.bytes[0], rest: this.bytes.subarray(at, at + length) };
      this.bytes = this.bytes.slice(at + length);
    }
  }
}

/**
 * @template {Element} T
 * @param {string} selector
 * @param {new () => T} kind
 * @returns {T}
 */
function one(selector, kind) {
  const found = document.querySelector(selector);
  if (!(found instanceof kind)) throw new Error(`the page has no element ${selector}`);
  return found;
}

const form = one("#subscribe", HTMLFormElement);
const says = one("#says", HTMLParagraphElement);
const table = one("#arrived", HTMLTableElement);
const stopButton = one("#subscribe [name=stop]", HTMLButtonElement);
/** @param {string} name */
const field = (name) => one(`#subscribe [name=${name}]`, HTMLInputElement);

/** Returns the time of day in UTC. */
const now = () => new Date().toISOString().slice(11, 19);

/** @param {Uint8Array} rest */
function show(rest) {
  const length = (rest[0] << 8) | rest[1];
  const decoder = new TextDecoder();
  const row = table.tBodies[0].insertRow(0);
  const cells = [
    now(),
    decoder.decode(rest.subarray(2, 2 + length)),
    decoder.decode(rest.subarray(2 + length)).slice(0, 4096),
  ];
  for (const content of cells) row.insertCell().textContent = content;
  if (table.tBodies[0].rows.length > ROWS) table.tBodies[0].deleteRow(ROWS);
  table.hidden = false;
}

/** Ends the current connection without a message. */
let end = () => {};

/** @param {SubmitEvent} event */
function subscribe(event) {
  event.preventDefault();
  end();
  const url = field("url").value;
  /** @type {WebSocket} */
  let socket;
  try {
    socket = new WebSocket(url, "mqtt");
  } catch (error) {
    says.textContent = `The browser can't connect to ${url}: ${error instanceof Error ? error.message : error}`;
    return;
  }
  const pings = setInterval(() => socket.readyState === WebSocket.OPEN && socket.send(packet(0xc0, [])), KEEP_ALIVE * 500);
  let isSubscribed = false;
  /** @type {number | undefined} */
  let late;
  end = () => {
    clearInterval(pings);
    clearTimeout(late);
    socket.onopen = socket.onmessage = socket.onclose = null;
    socket.close();
    stopButton.hidden = true;
  };
  /** @param {string} why */
  const fail = (why) => {
    end();
    says.textContent = why;
  };
  /**
   * Shows what the page waits for, and gives up if it takes too long.
   * @param {string} doing
   * @param {string} advice
   */
  const waitFor = (doing, advice) => {
    says.textContent = `${doing}…`;
    clearTimeout(late);
    late = setTimeout(() => fail(`${url} does not answer (${doing.toLowerCase()}). ${advice}`), TIMEOUT);
  };
  waitFor("Connecting", "Check that this browser can reach the port, and that it is for MQTT over WebSocket.");
  const reader = new Reader();
  socket.binaryType = "arraybuffer";
  socket.onopen = () => {
    waitFor("Logging in", "The overview shows whether the node has a problem.");
    socket.send(connect(field("user").value, field("password").value));
  };
  socket.onmessage = ({ data }) => {
    for (const { first, rest } of reader.read(data)) {
      if (first >> 4 === 2 && rest[1] === 0) {
        waitFor("Subscribing", "The overview shows whether the node has a problem.");
        socket.send(packet(0x82, [0, 1, ...prefixed(field("filter").value), 0]));
      } else if (first >> 4 === 2) {
        const why = rest[1] === 4 || rest[1] === 5 ? "the user name or password is wrong or missing" : `code ${rest[1]}`;
        fail(`The broker refused the connection: ${why}.`);
      } else if (first >> 4 === 9) {
        clearTimeout(late);
        isSubscribed = rest[2] < 128;
        says.textContent = isSubscribed ? "Subscribed. Messages appear here." : "The broker refused the subscription.";
      } else if (first >> 4 === 3) {
        show(rest);
      }
    }
  };
  socket.onclose = () =>
    fail(
      isSubscribed
        ? `The broker ended the connection to ${url}. Subscribe again, and see the events of the cluster for the reason.`
        : `No connection to ${url}. Check that this browser can reach the address, and that the setting allowedOrigins allows this page to connect.`,
    );
  stopButton.hidden = false;
}

/**
 * Publishes the message in the form, and shows the result.
 * @param {HTMLFormElement} publishForm
 */
async function publish(publishForm) {
  const published = one("#published", HTMLParagraphElement);
  published.textContent = "Publishing…";
  const fields = new FormData(publishForm);
  const [topic, payload] = [fields.get("topic"), fields.get("payload")];
  const message = { topic, payload, qos: Number(fields.get("qos")), retain: fields.has("retain") };
  const request = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(message) };
  const tenant = new URLSearchParams(location.search).get("tenant");
  const query = tenant ? `?${new URLSearchParams({ tenant })}` : "";
  const answer = await fetch(`api/v1/publish${query}`, request).catch(() => null);
  /** @type {{ error?: string, hasReceivers?: boolean }} */
  const result = answer === null
    ? { error: "the node does not answer" }
    : await answer.json().catch(() => ({ error: `the answer has the status ${answer.status}` }));
  const nobody = result.hasReceivers === false ? " Nobody received it: no client subscribes to this topic." : "";
  published.textContent = result.error
    ? `The message was not published: ${result.error}.`
    : `Published to ${topic} at ${now()} UTC.${nobody}`;
}

// A person who may only view the dashboard gets no form to publish.
const publishForm = document.querySelector("#publish");
if (publishForm instanceof HTMLFormElement) {
  publishForm.addEventListener("submit", (event) => {
    event.preventDefault();
    publish(publishForm);
  });
}

// A browser does not let a page from HTTPS connect without TLS.
const scheme = location.protocol === "https:" ? "wss" : "ws";
const listener = form.dataset[scheme] ?? "";
field("url").value = listener ? `${scheme}://${location.hostname}:${listener}` : "";
if (!listener) {
  says.textContent = `This page can only connect to ${scheme}://, but the node has no ${scheme}Listener. Turn it on, or enter the ${scheme}:// address of a proxy.`;
}
form.addEventListener("submit", subscribe);
stopButton.addEventListener("click", () => {
  end();
  says.textContent = "Stopped.";
});
form.hidden = false;
