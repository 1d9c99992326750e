/** Calls of FlowFabric's REST interface. `npm run types` makes their types from the server's /openapi.json. */
import type { components, paths } from "./gen/api.ts";

export type Schemas = components["schemas"];
type Json<Content> = Content extends { content: { "application/json": infer Body } } ? Body : never;
type Body<Path extends keyof paths> = paths[Path] extends { post: { requestBody?: infer Sent } } ? Json<Sent> : never;
type Reply<Operation> = Operation extends { responses: infer All }
  ? { [Status in keyof All]: Status extends 200 | 201 ? Json<All[Status]> : never }[keyof All]
  : never;
export type Answer<Path extends keyof paths> = Reply<paths[Path]["post"]>;
export type Place = keyof paths;
type Query<Path extends keyof paths> = paths[Path] extends { get: { parameters: { query?: infer Fields } } } ? Fields : never;
type Ids = Record<string, string | number>;

export interface Patience {
  /** How long a call is repeated while the server or its store is away. */
  forMs?: number;
  signal?: AbortSignal;
  /** Called before the call is made again: its first answer may have been lost. */
  onRepeat?: () => void;
}

/** The server did not do it; `code` is one of the documented ones, and `details` says more. */
export class Refused extends Error {
  readonly code: string;
  readonly details: Record<string, unknown>;
  constructor(code: string, message: string, details: Record<string, unknown> = {}) {
    super(`${message} (${code})`);
    this.code = code;
    this.details = details;
  }
}

/** The server, its store or the network is away, or it is not known what became of the call: it is made again. */
class Away extends Error {}
const AWAY = new Set(["unavailable", "outcome_unknown", "resource_exhausted", "request_timeout"]);
const REJECTED = new Set(["unauthorized", "internal"]);
const ANSWERED_WITHIN_MS = 45_000; // longer than any `wait_ms`

export class Api {
  readonly #url: string;
  readonly #headers: Record<string, string>;
  #hasWorked = false;

  constructor(url: string, token = process.env.FLOWFABRIC_TOKEN) {
    this.#url = url.replace(/\/+$/, "");
    this.#headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
  }

  post<Path extends keyof paths>(path: Path, ids: Ids, body: Body<Path>, patience?: Patience): Promise<Answer<Path>> {
    return this.#repeat("POST", place(path, ids), stringify(body), patience);
  }

  get<Path extends keyof paths>(path: Path, ids: Ids, query?: Query<Path>, patience?: Patience): Promise<Reply<paths[Path]["get"]>> {
    const fields = Object.entries(query ?? {}).filter(([, value]) => value !== undefined);
    const search = new URLSearchParams(fields.map(([name, value]) => [name, String(value)]));
    return this.#repeat("GET", `${place(path, ids)}?${search}`, undefined, patience);
  }

  /** Every call here may be made twice: its fence, claim id, frame number or idempotency key makes it one. */
  async #repeat(method: string, path: string, body?: string, { forMs = 30_000, signal, onRepeat }: Patience = {}): Promise<any> {
    const until = performance.now() + forMs;
    for (let tries = 0; ; tries++) {
      try {
        return await this.#once(method, path, body, signal);
      } catch (error) {
        if (!(error instanceof Away) || signal?.aborted || performance.now() > until) throw error;
      }
      await sleep(Math.min(2_000, 100 * 2 ** tries) * (0.5 + Math.random() / 2));
      onRepeat?.();
    }
  }

  async #once(method: string, path: string, body?: string, signal?: AbortSignal): Promise<any> {
    const limit = AbortSignal.timeout(ANSWERED_WITHIN_MS);
    let status: number, text: string;
    try {
      const answer = await fetch(this.#url + path, { method, body, headers: this.#headers, signal: signal ? AbortSignal.any([signal, limit]) : limit });
      [status, text] = [answer.status, await answer.text()];
    } catch (error) {
      throw new Away(`no answer from ${this.#url}`, { cause: error });
    }
    let refusal: Schemas["ErrorDocument"]["error"] | undefined;
    try {
      const found = text ? parse(text) : undefined;
      if (status < 300) { this.#hasWorked = true; return found; }
      if (typeof found.error.retryable === "boolean") refusal = found.error;
    } catch { /* a proxy's own page */ }
    // A token that is being replaced, or a proxy's answer, must not fail the runs under way.
    const isRejected = this.#hasWorked && (refusal ? REJECTED.has(refusal.code) : status !== 413);
    if (isRejected || (refusal ? AWAY.has(refusal.code) : status >= 500)) throw new Away(refusal?.message ?? `HTTP ${status}`);
    throw new Refused(refusal?.code ?? `http_${status}`, refusal?.message ?? `HTTP ${status}`, refusal?.details);
  }
}

export const sleep = (ms: number) => new Promise<void>((resolve) => setTimeout(resolve, ms));
const place = (path: string, ids: Ids) => path.replace(/{(\w+)}/g, (_, name) => encodeURIComponent(ids[name]!));

/** Payloads are JSON, or bytes: these are base64 under a name of their own. */
export function payload(of: any, name: string): any {
  if (of[name]?.$flowfabric) throw new Refused("payload_decode_error", `the ${name} is encrypted or large, and this code reads only plain values`);
  return of[`${name}_base64`] === undefined ? of[name] : Buffer.from(of[`${name}_base64`], "base64");
}
export const written = (name: string, value: unknown): object =>
  value instanceof Uint8Array ? { [`${name}_base64`]: Buffer.from(value).toString("base64") } : { [name]: value ?? null };

/** Read JSON. Whole numbers beyond 2^53, which Python has, are BigInt. */
export function parse(text: string): any {
  const marked = text.replace(/"(?:[^"\\]|\\.)*"|-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?/g, (token) =>
    /^-?\d{16,}$/.test(token) && !Number.isSafeInteger(Number(token)) ? `{"\\u0000int":"${token}"}` : token);
  return JSON.parse(marked, (_, value) => (typeof value?.["\0int"] === "string" ? BigInt(value["\0int"]) : value));
}
export const stringify = (value: unknown): string =>
  JSON.stringify(value, (_, item) => (typeof item === "bigint" ? `\0int${item}` : item)).replace(/"\\u0000int(-?\d+)"/g, "$1");
