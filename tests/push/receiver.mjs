// A service in plain Node.js that logs each record as a JSON line. Usage: receiver.mjs PORT LOG
//
// It responds with the status in the record's header `status`, or 204. After `GET /set/STATUS` it responds to
// everything with that status, until `GET /set/0`. The record's header `hold` delays the response until `GET /release`,
// and `crash` ends the process.

import { appendFileSync } from "node:fs";
import { createServer } from "node:http";

const [port, log] = process.argv.slice(2);
let outage = 0;
/** @type {(() => void)[]} */
const held = [];

createServer((request, response) => {
  const { method, url = "", headers } = request;
  if (method === "GET") {
    if (url.startsWith("/set/")) outage = Number(url.slice("/set/".length));
    if (url === "/release") held.shift()?.();
    response.writeHead(outage || 200).end();
    return;
  }
  let body = "";
  request.on("data", (chunk) => (body += chunk));
  request.on("end", () => {
    if (headers["busbar-header-crash"]) process.exit(1);
    const status = outage || Number(headers["busbar-header-status"] ?? 204);
    appendFileSync(log, `${JSON.stringify({ status, url, body, ...headers })}\n`);
    const respond = () =>
      response.writeHead(status, { location: "/elsewhere", "retry-after": status === 429 ? "45" : "0" }).end();
    if (headers["busbar-header-hold"]) held.push(respond);
    else if (headers["busbar-header-endless"]) response.write("a".repeat(Number(headers["busbar-header-endless"])));
    else respond();
  });
}).listen(Number(port), "127.0.0.1");
