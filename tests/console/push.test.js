// The console while the service of a `busbar push` fails.

import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";

import { shows, useConsole } from "./support/browser.js";

const { cluster, open } = useConsole({ nodes: 1 });

test("the map marks a sidecar that waits for its service", async (t) => {
  const service = createServer((_, response) => response.writeHead(502).end()).listen(0, "127.0.0.1");
  await once(service, "listening");
  await cluster.createTopic("pushed", "--replicas", "1");
  await cluster.run(["pub", "pushed", ..."abcde"]);
  const url = `http://127.0.0.1:${service.address().port}/`;
  const sidecar = cluster.spawn(["push", "pushed", "--group", "hook", "--to", url]);
  t.after(() => {
    sidecar.kill();
    service.close();
  });
  const page = await open("flow?search=pushed");
  await shows(page, "push · 1 member");
  await page.locator("g.edge.bad", { hasText: "1 of 1 paused: HTTP 502 Bad Gateway" }).waitFor();
});
