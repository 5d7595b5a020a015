// The console and the API behind a reverse proxy.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { pipeline } from "node:stream";
import { test } from "node:test";

import { click, shows, useConsole } from "./support/browser.js";

const PREFIX = "/tools/busbar/";

const { cluster, open } = useConsole({ nodes: 1 });

/** Serves the node under the prefix until the test ends, with these request headers. Returns its address. */
async function proxy(t, headers = {}) {
  const server = createServer((incoming, outgoing) => {
    if (!incoming.url.startsWith(PREFIX)) return outgoing.writeHead(404).end();
    const options = { method: incoming.method, headers: { ...incoming.headers, ...headers }, agent: false };
    const forwarded = request(cluster.url + incoming.url.slice(PREFIX.length), options, (response) =>
      pipeline(response, outgoing.writeHead(response.statusCode, response.headers), () => {}),
    );
    incoming.pipe(forwarded).on("error", () => outgoing.headersSent || outgoing.writeHead(502).end());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}${PREFIX}`;
}

test("under a service's name, Node.js is served and a browser is not", async (t) => {
  await cluster.createTopic("named", "--replicas", "1");
  const url = `${await proxy(t, { host: "busbar" })}v1/topics/named/records`;
  assert.equal((await fetch(url, { method: "POST", body: "from Node.js" })).status, 200);
  assert.equal((await (await fetch(url)).json()).value, "from Node.js");
  const page = await (await open("")).context().browser().newPage();
  assert.equal((await page.goto(url)).status(), 403);
  await page.close();
});

test("the console reads and writes under a prefix, and notices when its node is down", async (t) => {
  await cluster.createTopic("orders", "--replicas", "1");
  await cluster.publish("orders", [{ value: "first order" }]);
  const page = await open("topics/orders", await proxy(t));
  await shows(page, "first order");
  await click(page, "Publish");
  await click(page, "Publish record");
  await page.getByRole("dialog").waitFor({ state: "hidden" });
  assert.equal((await cluster.read("orders")).length, 2);
  await cluster.dev("stop", "1", "--kill");
  await shows(page, "The node that served this page does not respond");
});
