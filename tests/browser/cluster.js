// Three members as processes, with a token and two users: root, and ann, who may read the keys below `ann/`.

import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { chromium } from "playwright-core";

export const PASSWORD = "a password";
export const TOKEN = "0123456789abcdef";
export const TARGET = resolve(
  fileURLToPath(new URL("../..", import.meta.url)),
  process.env.CARGO_TARGET_DIR ?? "target",
);

export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "cairn-browser-"));
  env = { PATH: process.env.PATH, CAIRN_TOKEN_FILE: join(this.dir, "token"), CAIRN_ENDPOINTS: "" };
  /** @type {string[]} */
  addresses = [];
  /** @type {import("node:child_process").ChildProcess[]} the members first */
  children = [];

  /** @param {string[]} options of each member */
  async start(...options) {
    writeFileSync(this.env.CAIRN_TOKEN_FILE, TOKEN);
    for (const name of ["n1", "n2", "n3"]) {
      const origin = this.addresses.length > 0 ? ["--join", this.addresses[0]] : ["--bootstrap"];
      const child = this.spawn("cairn", "start", "--data-dir", name, "--listen", "127.0.0.1:0", ...origin, ...options);
      const [line] = await once(child.stdout, "data", { signal: AbortSignal.timeout(60_000) });
      this.addresses.push(String(line).trim().split(" ready on ")[1]);
    }
    this.env.CAIRN_ENDPOINTS = this.addresses.join();
    for (const words of [
      "user add root",
      "user grant root root",
      "user add ann",
      "role add ann",
      "role grant ann read ann/ --prefix",
      "user grant ann ann",
      "enable",
    ]) {
      await this.cairn("auth", ...words.split(" "));
    }
  }

  /**
   * Starts a program that lives as long as the cluster.
   * @param {string} program
   * @param {string[]} args
   */
  spawn(program, ...args) {
    const child = spawn(join(TARGET, "debug", program), args, {
      cwd: this.dir,
      env: this.env,
      stdio: ["ignore", "pipe", "ignore"],
    });
    this.children.push(child);
    return child;
  }

  /**
   * Runs a command that must succeed; the password is its input.
   * @param {string[]} args
   */
  async cairn(...args) {
    const running = promisify(execFile)(join(TARGET, "debug/cairn"), args, {
      cwd: this.dir,
      env: this.env,
      timeout: 120_000,
    });
    running.child.stdin?.on("error", () => {}).end(`${PASSWORD}\n`);
    return (await running).stdout;
  }

  /**
   * Runs a job, without waiting for it.
   * @param {string} name
   * @param {string[]} lines of its file
   */
  runJob(name, ...lines) {
    writeFileSync(join(this.dir, `${name}.toml`), [`name = "${name}"`, ...lines].join("\n"));
    this.spawn("cairn", "job", "run", `${name}.toml`);
  }

  async stop() {
    this.children.forEach((child) => child.kill("SIGKILL"));
    // Services outlive their nodes; their shims name the directory.
    await once(spawn("pkill", ["-KILL", "-f", this.dir]), "exit");
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}

/** Starts the Chromium that `CHROMIUM` names, or the one on the path. Only root runs it without its sandbox. */
export const launch = () =>
  chromium.launch({
    executablePath: process.env.CHROMIUM ?? String(execFileSync("which", ["chromium"])).trim(),
    chromiumSandbox: process.getuid?.() !== 0,
  });
