// Calls to the member that served the page. The token is in the tab's session storage, so a reload keeps it.
// Unlike a cookie, that is not sent to other ports of the host, where users' services listen.

const TIMEOUT_MS = 15_000;

/** @type {Record<string, string>} */
let credentials = {};
try {
  credentials = JSON.parse(sessionStorage.getItem("login") ?? "{}");
} catch {
  // A browser that blocks storage asks again after a reload.
}

/** @param {Record<string, string>} headers */
function remember(headers) {
  credentials = headers;
  try {
    if (isLoggedIn()) sessionStorage.setItem("login", JSON.stringify(headers));
    else sessionStorage.removeItem("login");
  } catch {
    // As above.
  }
}

export const logOut = () => remember({});

/** The member did not answer. */
export class Unreachable extends Error {}
/** The member wants a login. */
export class LoginNeeded extends Error {}

export const isLoggedIn = () => Object.keys(credentials).length > 0;

/**
 * Logs in as a user; without a name, `secret` is a token.
 * @param {string} name
 * @param {string} secret
 */
export async function logIn(name, secret) {
  logOut();
  if (!name && !/^[!-~]+$/.test(secret.trim())) throw new Error("Enter a user and a password, or a token alone.");
  const token = name ? (await call("/v3/auth/authenticate", { name, password: secret })).token : secret.trim();
  credentials = { authorization: `Bearer ${token}` };
  await overview();
  remember(credentials);
}

/** @returns {Promise<Overview>} */
export const overview = () => call("api/overview", { is_poll: true });

/**
 * @param {string[]} workers
 * @returns {Promise<{ workers?: WorkerReading[] }>}
 */
export const meters = (workers) => call("api/meters", { workers });

/** @returns {Promise<{ nodes?: ActorNode[] }>} */
export const actorNodes = (node = "") => call("api/actor-nodes", { node });

/**
 * @param {string} node
 * @param {string} [after]
 * @returns {Promise<{ actors?: Actor[], more?: boolean }>}
 */
export const actors = (node, after) => call("api/actors", { node, after });

/**
 * Whether a majority of the servers has a file, or can get it from one of them.
 * @param {StoredFile} file
 */
export const hasFile = async (file) =>
  (await call("api/find-file", { hash: file.hash })).found ||
  (await call("api/find-file", { hash: file.hash, fetch: file }).catch(() => ({}))).found;

/**
 * @param {object} request
 * @returns {Promise<Keys>}
 */
export const range = (request) => call("/v3/kv/range", { serializable: true, ...request });

/**
 * Asks the member's own state, so that the page works without a majority.
 * @template {keyof Answers} Kind
 * @param {Kind} kind
 * @param {object} request
 * @returns {Promise<Answers[Kind]>}
 */
export const query = async (kind, request) => (await call("api/query", { serializable: true, [kind]: request }))[kind];

/**
 * @param {string} name
 * @param {string} version
 */
export async function jobFile(name, version) {
  const path = `/v1/jobs/${encodeURIComponent(name)}?version=${version}&stale=true`;
  return (await send(path, { signal: AbortSignal.timeout(TIMEOUT_MS) }, "application/toml")).text();
}

/** @param {object} command */
export const execute = (command) =>
  call("api/execute", command).catch((error) => {
    const isUnknown = error instanceof Unreachable || [409, 504].includes(error.cause);
    throw isUnknown ? new Error("No answer came, so this may or may not be done. Check before you repeat it.") : error;
  });

/**
 * The output of attempts, as it comes.
 * @param {object[]} attempts
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<LogsPiece>}
 */
export async function* output(attempts, signal) {
  const reader = (await post("api/logs", { attempts }, signal)).body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let read; (read = await reader?.read()) && !read.done;) {
    const lines = (rest + read.value).split("\n");
    rest = lines.pop() ?? "";
    for (const { result, error } of lines.map((line) => JSON.parse(line))) {
      if (error) throw new Error(error.message);
      yield result;
    }
  }
}

/**
 * @param {string} path
 * @param {object} request
 */
async function call(path, request) {
  const answer = await (await post(path, request, AbortSignal.timeout(TIMEOUT_MS))).json();
  if (answer.rejection?.not_found) throw new Error(`Not found: ${describe(answer.rejection)}`);
  if (answer.rejection) throw new Error(`Refused: ${describe(answer.rejection)}`);
  return answer;
}

/**
 * The words in a rejection of any kind.
 * @param {unknown} part
 * @returns {string}
 */
function describe(part) {
  if (typeof part === "object" && part)
    return Object.entries(part)
      .map(([name, inner]) => describe(inner) || name)
      .join(": ");
  return /^[A-Z_]*DENIED$/.test(String(part)) ? "permission denied" : String(part);
}

/**
 * @param {string} path
 * @param {object} request
 * @param {AbortSignal} signal
 */
const post = (path, request, signal) => send(path, { method: "POST", body: JSON.stringify(request), signal });

/**
 * @param {string} path
 * @param {RequestInit} request
 */
async function send(path, request, accept = "application/json") {
  const headers = credentials;
  const response = await fetch(path, { ...request, headers: { ...headers, accept } }).catch(() => {
    throw new Unreachable("The member that served this page does not answer.");
  });
  if (response.ok) return response;
  const { message = `status ${response.status}` } = await response.json().catch(() => ({}));
  if (response.status === 401 || message.endsWith("user name is empty")) {
    // The answer to an earlier request must not end a newer login.
    if (headers === credentials) logOut();
    throw new LoginNeeded("The token was not accepted.");
  }
  throw new Error(`Refused: ${message.replace(/^etcdserver: (mvcc: )?/, "")}`, { cause: response.status });
}
