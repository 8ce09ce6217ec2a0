# cython: boundscheck=False, wraparound=False, cdivision=True
"""Reads accounts, transfers and transactions straight from msgpack, without a Python object for each.

log_parser.py is its stand-in, and command_codec.py its only caller. It judges no event. An event is *clean* if every
field is within its limits, so that msgspec would decode it too, to the same values. msgspec decodes all others.

    parsing/values.pxi        numbers, texts, dates and maps
    parsing/metadata.pxi      turns metadata into the text that is stored
    parsing/transfers.pxi     parses, scans and packs transfers
    parsing/transactions.pxi  the same for transactions
    parsing/commands.pxi      ParsedCommand, a log entry of both
    parsing/accounts.pxi      ParsedAccounts, the accounts of one request

All memory belongs to Python objects, which check every allocation and free themselves.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytearray cimport PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.ref cimport PyObject
from libc.stdint cimport int8_t, int32_t, uint8_t, uint16_t, uint32_t
from libc.string cimport memcmp, memcpy, memmove
from raftpay.ledger.events cimport Event, Events, TransactionEvent, TransferCommand
from raftpay.native.cells cimport (
    Bits, Index, Slice, TextColumn, are_ascii, are_printable, bytes_in, is_same, length_of, room_in, str_of, word_at,
)

import msgspec

from raftpay.ledger import flags as _flags, types

ctypedef long long int64
ctypedef unsigned long long uint64

cdef extern from *:
    """
    /* Makes `old` equal to the text if it can, and returns whether it is. A string that nothing else refers to may be
       changed, as `+=` does. That saves most allocations, because the ids in a batch tend to have one length. */
    static inline int raftpay_try_overwrite(PyObject *old, cells_slice text) {
        if (PyUnicode_GET_LENGTH(old) != text.size) return 0;
        if (!text.size) return 1;
        if (Py_REFCNT(old) != 1 || !PyUnicode_IS_COMPACT_ASCII(old) || PyUnicode_CHECK_INTERNED(old)) return 0;
        cells_copy((char *)((PyASCIIObject *)old + 1), text);
        ((PyASCIIObject *)old)->hash = -1;
        return 1;
    }
    """
    # The text must be ASCII.
    bint try_overwrite "raftpay_try_overwrite" (PyObject *old, Slice text) noexcept

cdef enum:
    NO_AMOUNT = -1
    # An array on the stack has room for this many pairs of metadata.
    PAIRS_ROOM = 16

cdef int64 PAYLOAD_BYTES_MAX = 0xFFFFFFFF
cdef int64 CODE_MAX = types.CODE_MAX
cdef int64 ID_LENGTH_MAX = types.ID_LENGTH_MAX, REFERENCE_LENGTH_MAX = types.REFERENCE_LENGTH_MAX
cdef int64 LEGS_MAX = types.LEGS_MAX, CONDITIONS_MAX = types.CONDITIONS_MAX
cdef int64 METADATA_BYTES_MAX = types.METADATA_BYTES_MAX, METADATA_PAIRS_MAX = types.METADATA_PAIRS_MAX
cdef int64 METADATA_KEY_LENGTH_MAX = types.METADATA_KEY_LENGTH_MAX
cdef int64 METADATA_VALUE_LENGTH_MAX = types.METADATA_VALUE_LENGTH_MAX
cdef int64 CREATE_TRANSFERS = types.CreateTransfers.__struct_config__.tag
cdef int64 CREATE_TRANSACTIONS = types.CreateTransactions.__struct_config__.tag
cdef int _CONTINUING = _flags.CONTINUING, _HAS_METADATA = _flags.HAS_METADATA, _HAS_VALUE_DATE = _flags.HAS_VALUE_DATE

assert METADATA_PAIRS_MAX <= PAIRS_ROOM and CODE_MAX <= 0xFFFF
# The parser reads the fields of these structs by their positions.
assert [len(kind.__struct_fields__) for kind in (types.Account, types.Transfer, types.Transaction)] == [8, 13, 5]

cdef object _encode = msgspec.msgpack.Encoder().encode
cdef object _decode_account = msgspec.msgpack.Decoder(types.Account).decode
cdef object _decode_transfer = msgspec.msgpack.Decoder(types.Transfer).decode
cdef object _decode_transaction = msgspec.msgpack.Decoder(types.Transaction).decode
cdef object _decode_conditions = msgspec.msgpack.Decoder(list[types.Condition]).decode

include "parsing/values.pxi"
include "parsing/metadata.pxi"
include "parsing/transfers.pxi"
include "parsing/transactions.pxi"
include "parsing/commands.pxi"
include "parsing/accounts.pxi"
