/** The context of a task, while its worker holds the lease of the run. */
import { Api, payload, Refused, written, type Answer, type Place, type Schemas } from "./api.ts";
import { Client } from "./client.ts";

export type Lease = Schemas["Lease"];

/** Thrown by a task: no retry mends this. */
export class PermanentError extends Error {
  readonly category: string;
  constructor(message: string, category = "handler_error") {
    super(message);
    this.category = category;
  }
}

/** Refusals after which another worker has the run, or none: the task has to stop. */
const LOST = new Set([
  "execution_not_active", "execution_not_found", "lease_expired", "lease_revoked",
  "stale_lease", "stale_owner_cannot_append", "stream_closed",
]);

export class Context {
  readonly lease: Lease;
  /** Aborted when the task should stop; the `code` of its reason says why: `cancelled`, `lease_expired`, `draining`... */
  readonly signal: AbortSignal;
  readonly #api: Api;
  readonly #stop = new AbortController();
  readonly #names = new Set<string>();
  #sequence: number;
  #sent: Promise<unknown> = Promise.resolve();
  #kept?: Promise<Map<string, Schemas["StepInfo"]>>;

  constructor(api: Api, lease: Lease) {
    this.#api = api;
    this.lease = lease;
    this.signal = this.#stop.signal;
    this.#sequence = lease.frame_sequence;
  }

  /** The same for all attempts: give it to services that know such keys, and submit further tasks with it. */
  get idempotencyKey(): string { return this.lease.idempotency_key ?? this.lease.execution_id; }

  async progress(percent?: number, message?: string): Promise<void> {
    await this.held("/v1/executions/{execution_id}/progress", { percent, message });
  }

  /** Show something to whoever follows the run. Frames are numbered, so they go one after another. */
  stream(value: unknown, frame_type = "event"): Promise<void> {
    const frames = [{ sequence: ++this.#sequence, ...written("payload", value), frame_type }];
    const sent = this.#sent.then(() => this.held("/v1/executions/{execution_id}/attempts/{attempt_index}/stream", { frames }));
    this.#sent = sent;
    sent.catch(() => {}); // whoever awaits it hears of it
    return sent.then(() => {});
  }

  /** Do something once per run: later attempts get what it returned. */
  async step<T>(name: string, work: () => Promise<T> | T): Promise<T> {
    this.#take(`step ${name}`);
    const { execution_id } = this.lease;
    this.#kept ??= this.#api.get("/v1/executions/{execution_id}/steps", { execution_id })
      .then(({ steps }) => new Map(steps.map((step: Schemas["StepInfo"]) => [step.name, step])));
    const kept = (await this.#kept).get(name);
    if (kept?.outcome === "done") return payload(kept, "payload");
    const started_at_ms = Date.now();
    const value = await work();
    await this.held("/v1/executions/{execution_id}/steps", { steps: [{ name, ...written("payload", value), started_at_ms }] });
    return value;
  }

  /** Run another task, of any language, and return its result. This task function ends meanwhile, and starts from its top then. */
  async call(kind: string, input: unknown = {}, name = kind): Promise<any> {
    this.#take(`call ${name}`);
    const members = [{ name, kind, ...written("input", input) }];
    const { child_id, has_ended, waitpoint } = await this.held("/v1/executions/{execution_id}/call", { name, members });
    if (!has_ended) {
      await this.#sent; // frames need the lease
      const condition = { type: "single", waitpoint } as const;
      const { status } = await this.held("/v1/executions/{execution_id}/suspend", { condition });
      if (status === "suspended") this.stop("suspended");
      this.signal.throwIfAborted();
    }
    return new Client(this.#api).result(child_id);
  }

  /** A second use of a name would get the result of the first. */
  #take(name: string): void {
    if (this.#names.has(name)) throw new PermanentError(`${name} is used twice: give each a name of its own`);
    this.#names.add(name);
  }

  /** Tell the task to stop. */
  stop(why: string): void { this.#stop.abort(new Refused(why, "the task has to stop")); }

  /** Make a call that proves the lease. When it is refused because the lease is lost, the task stops. */
  async held<Path extends Place>(path: Path, more: object = {}): Promise<Answer<Path>> {
    this.signal.throwIfAborted();
    const { execution_id, attempt_index, lease_ttl_ms, lease_id, lease_epoch, attempt_id, lane, route } = this.lease;
    const body: any = { fence: { lease_id, lease_epoch, attempt_id, lane, route }, ...more };
    try {
      return await this.#api.post(path, { execution_id, attempt_index }, body, { forMs: lease_ttl_ms, signal: this.signal });
    } catch (error) {
      if (error instanceof Refused && LOST.has(error.code)) this.stop(String(error.details.terminal_outcome ?? error.code));
      throw error;
    }
  }
}
