// A local cluster from `busbar dev up`, and commands against it. BUSBAR_PROGRAM names the program, and
// BUSBAR_BASE_PORT the first port.

import { execFile, spawn } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** No wait in these tests is about speed, so this only ends one that would never end. */
export const LIMIT_MS = 60_000;

const PROGRAM = process.env.BUSBAR_PROGRAM ?? "busbar";
const BASE_PORT = process.env.BUSBAR_BASE_PORT ?? "17400";

/** Repeats `check` until it throws no more, and returns its value. */
export async function eventually(check) {
  for (const deadline = Date.now() + LIMIT_MS; ; await sleep(200)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export class Cluster {
  /** The console's address on the first node. */
  url;
  #dir;
  #bucket;
  #env = {
    PATH: process.env.PATH,
    TMPDIR: process.env.TMPDIR,
    XDG_CONFIG_HOME: "/dev/null",
    BUSBAR_SERVER: `127.0.0.1:${BASE_PORT}`,
    // A node fills its journal files with zeros when it starts.
    BUSBAR_LOG__JOURNAL_FILE_BYTES: "16MiB",
  };
  #children = [];

  async start({ nodes, secure = false, remote = false }) {
    const flags = [`--nodes=${nodes}`, `--base-port=${BASE_PORT}`, ...(secure ? ["--secure"] : [])];
    if (remote) {
      this.#bucket = mkdtempSync(join(tmpdir(), "busbar-bucket-"));
      flags.push(`--remote=file://${this.#bucket}`);
    }
    const [ready] = await this.run(["dev", "up", "--detach", "--ephemeral", `--owner=${process.pid}`, ...flags]);
    this.#dir = ready.dir;
    this.url = `${secure ? "https" : "http"}://${ready.nodes[0].http_address}/`;
    const admin = secure ? readFileSync(ready.admin_env, "utf8") : "";
    for (const [, name, value] of admin.matchAll(/^export (\w+)=['"]?(.*?)['"]?$/gm)) this.#env[name] = value;
    this.adminToken = this.#env.BUSBAR_TOKEN;
  }

  /** Runs a command to its end, and returns the lines of JSON that it prints. */
  async run(args, input = "") {
    const options = { env: this.#env, timeout: 5 * LIMIT_MS, maxBuffer: 2 ** 28 };
    const running = promisify(execFile)(PROGRAM, [...args, "-o", "json"], options);
    // A command may exit without reading its input.
    running.child.stdin.on("error", () => {}).end(input);
    const { stdout } = await running;
    return stdout
      .split("\n")
      .filter(Boolean)
      .map((line) => JSON.parse(line));
  }

  /** Starts a command that runs until the cluster stops. */
  spawn(args, { program = PROGRAM, token } = {}) {
    const stdio = ["pipe", "ignore", "ignore"];
    const child = spawn(program, args, { env: { ...this.#env, ...(token && { BUSBAR_TOKEN: token }) }, stdio });
    child.stdin?.on("error", () => {});
    this.#children.push(child);
    return child;
  }

  createTopic(name, ...flags) {
    return this.run(["topic", "create", name, ...flags]);
  }

  /** Publishes records in the JSON form of `busbar sub`. */
  publish(topic, records) {
    return this.run(["pub", topic, "--input", "json"], records.map((record) => `${JSON.stringify(record)}\n`).join(""));
  }

  read(topic) {
    return this.run(["sub", topic, "--until", "end"]);
  }

  /** A new cluster takes policies and rules shortly after it has formed. */
  applyPolicy(text) {
    return eventually(() => this.run(["policy", "apply", "-f", "-"], text));
  }

  /** Returns the user's token. */
  async createUser(name, ...rights) {
    await eventually(() => this.run(["acl", "allow", name, ...rights]));
    return (await this.run(["user", "create", name]))[0].token;
  }

  dev(...args) {
    return this.run(["dev", ...args, "--dir", this.#dir]);
  }

  async stop() {
    for (const child of this.#children) child.kill("SIGKILL");
    if (this.#dir) await this.dev("down");
    if (this.#bucket) rmSync(this.#bucket, { recursive: true });
  }
}
