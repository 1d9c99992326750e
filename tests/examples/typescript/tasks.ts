/** Tasks that show what a worker does when something goes wrong. Usage: tasks.ts URL TOKEN */
import { setTimeout as sleep } from "node:timers/promises";
import { Worker } from "../../../examples/typescript_worker/worker.ts";

const [, , url, token] = process.argv;
const retries = { retry_policy: { max_retries: 1, backoff: { type: "fixed" as const, delay_ms: 1 } } };
const worker = new Worker(url!, { name: "node", token, slots: 2, leaseTtlMs: 1_500 })
  .task("counts", async (ctx, { to }: { to: number }) => {
    const values: number[] = [];
    for (let n = 1; n <= to; n++) {
      values.push(await ctx.step(`${n}`, () => n));
      await ctx.stream(n);
      await ctx.progress(100 * n / to);
    }
    return values;
  })
  .task("waits", async (ctx) => {
    const pid = await ctx.step("who", () => process.pid);
    await ctx.stream("ready");
    if (ctx.lease.attempt_index === 0) await sleep(60_000, undefined, { signal: ctx.signal });
    return { first: pid, now: process.pid };
  })
  .task("fails", (ctx) => {
    if (ctx.lease.attempt_index === 0) throw new Error(`cut \u{1F600}`.slice(0, 5));
    return ctx.lease.attempt_index;
  }, retries)
  .task("cuts", () => "\u{1F600}".slice(0, 1), retries)
  .task("calls_twice", async (ctx) => [await ctx.call("echoes", 1), await ctx.call("echoes", 2)])
  .task("echoes", (_, input) => input);

process.once("SIGTERM", () => worker.stop());
await worker.run(100);
process.exit(0);
