// The shop's shipping service, behind `busbar push`. It listens on a free port, and logs its URL.

import { createServer } from "node:http";
import { text } from "node:stream/consumers";

const server = createServer(async (request, response) => {
  try {
    const order = JSON.parse(await text(request));
    console.log(`shipping (Node.js)  order ${order.id} ${request.headers["busbar-policy"] ?? ""}`);
    response.writeHead(204).end();
  } catch {
    response.writeHead(400).end(); // makes a dead letter
  }
});

server.listen(0, "127.0.0.1", () => {
  const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
  console.error(`http://127.0.0.1:${port}/`);
});
