cimport cython
from raftpay.core.ledger.tables.account_store cimport AccountStore
from raftpay.model cimport continuations

cdef long KINDS, LINKED, NOTE

@cython.locals(flags=list, transaction_ids=list, amounts=list, reserved=list, bits=long)
cpdef list are_linked_to_next(rows)
@cython.locals(numbers=list, flags=list, debits=list, credits=list, number=long, bits=long)
cpdef transfer_events(AccountStore accounts, rows, long sequence_offset, str cursor_head, str cursor_tail)
