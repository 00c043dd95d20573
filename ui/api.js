// Calls to the member that served the page. The token lives in this module's memory and nowhere else.

const TIMEOUT_MS = 15_000;

/** @type {Record<string, string>} */
let credentials = {};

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
  credentials = {};
  if (!name && !/^[!-~]+$/.test(secret.trim())) throw new Error("Enter a user and a password, or a token alone.");
  credentials = name
    ? { "grpc-metadata-token": (await call("/v3/auth/authenticate", { name, password: secret })).token }
    : { authorization: `Bearer ${secret.trim()}` };
  await overview();
}

/** @returns {Promise<Overview>} */
export const overview = () => call("api/overview", {});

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

/** @param {object} command */
export const execute = (command) => call("api/execute", command);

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
async function post(path, request, signal) {
  const response = await fetch(path, {
    method: "POST",
    headers: credentials,
    body: JSON.stringify(request),
    signal,
  }).catch(() => {
    throw new Unreachable("The member that served this page does not answer.");
  });
  if (response.ok) return response;
  const { message = `status ${response.status}` } = await response.json().catch(() => ({}));
  if (response.status === 401 || message.endsWith("user name is empty")) {
    credentials = {};
    throw new LoginNeeded("The token was not accepted.");
  }
  throw new Error(`Refused: ${message.replace(/^etcdserver: (mvcc: )?/, "")}`);
}
