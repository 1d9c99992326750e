"""Replay: a handler starts from its top after a wait, a crash or a retry, and makes the same decisions again.

The rule:

1. **Events reach the handler in turns.** An event is the end of a step, wait or call, or the expiry of a timer
   that the handler set beside one. Events that are stored together share a turn. Between two turns the handler runs
   until it blocks. Its other calls of the context, such as `undo` and `progress`, take no time: events wait for them.
2. **A decision is stored before its consequences.** A result is stored before the handler gets it. Expired timers,
   caught failures and cancelled steps are stored before the next step, wait or call begins. One exception: a
   handler that does nothing else gets a stored signal or the end of a sleep at once, because a new start would get the
   same. Its entry is stored meanwhile, before any later one.
3. **A new start repeats the stored turns in their order.** Then come the answers and ends of waits that arrived in the
   meantime, oldest first. New steps and timers that had not expired come last.
4. **A stored event that the handler does not request is skipped.** Concurrent branches get three times their former
   time to request it, two seconds at most, while timers stand still. The run's log has a warning if the request comes
   later, or if a new step takes the place of a stored one.
5. **A failure that ends the attempt is forgotten**, with the timeouts and cancels that followed it. The next attempt
   tries again.

`sequencer` carries out 1 to 4, with `turns`, `rounds` and `writes`, and `failures` 5. `timers` and `interception` make
events of timers, with `cancel_scopes` for AnyIO and `library_limits` for agents. `clock_watches` is for code that
reads a clock after a timer.
`large_results` reads a result before its turn. `unseen` has the results that a start requests again, and `late_results`
stores that of a cancelled thread.
`late_cancels` lets a stored result arrive before a cancel, and `cleanups` gives a slow cancel a turn. `in_pause` has
the timers and cancels while a pause waits for running steps.
`open_waits` suspends a handler that runs no step, and `outside_steps` warns of other work that this cuts off. `watch`
ends the waits of one that does. `first` is `ctx.first`.
`frames` keeps a stream from repeating itself. `by_input` names the steps of frameworks that begin them in any order.
`detours` keeps the numbered names after a forgotten failure from going to other work; `influence` leaves out the
branches that it has not reached, and `failed_branches` adds the calls beside a branch that has failed outside of steps.

One private attribute of asyncio is read, in `branches.is_retrieved`. `timers.site_of` reads frames, because released
journals name timers after the function that set them, and `timers.timer_behind` the locals of the frame that raised a
timeout. `interception` knows by its caller's frame that a limit reads the clock.
`tests/worker/test_asyncio_internals.py` names the versions of Python on which these hold.
`cancel_scopes` knows the names of two modules and one method of AnyIO; `tests/worker/test_anyio.py` checks them.
`outside_steps` reads frames too, but only for its warnings; `libraries` does so to put a suspension off.
"""
