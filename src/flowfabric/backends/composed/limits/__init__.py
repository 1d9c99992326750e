"""Quotas and budgets. The way of a claim with a limit:

1. `composed/lease.py::claim` calls the namespace's `admission.py`, which has the store lease runs as if they had none.
2. `book.py` decides the admissions and releases of this process together, by `rules/admission.py`, in one commit.
3. Admitted leases are the answer. `denials.py` puts the others back, behind a gate or into a line.
4. `gates.py` keeps claims away from a full limit until it has room; `lines.py` wakes the first runs of a line.
5. The end of a lease goes through `admissions.py`, which queues its release for the book's next decision.

`implied.py` knows the limits that runs do not name. `operations.py` has the operations `quota.*` and `budget.*`.
`readmitting.py` counts running tasks again after a failover.
"""
