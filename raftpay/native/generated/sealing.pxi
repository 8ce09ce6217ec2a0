# hatch_build.py generates this file from constants.toml and the Python code. Do not edit it.

# ledger/types.py
cdef enum: ID_LENGTH_MAX = 64

# ledger/flags.py
cdef enum: PENDING = 2
cdef enum: POST = 4
cdef enum: VOID = 8
cdef enum: EXPIRY = 32768

# history/parquet/codec.py
cdef enum: BLOCK = 128
cdef enum: MINIBLOCK = 32

# history/index/pages.py
cdef enum: PAGE_BYTES = 4096
cdef enum: CONTENT_BYTES = 4092

# history/index/runs.py
cdef enum: PAGE_ENTRIES = 341
cdef enum: OFFSETS_START = 2728

# history/index/keys.py
cdef enum: UUID_LENGTH = 36
cdef enum: UUID_VERSION_PLACE = 14

# history/index/bloom_filter.py
cdef enum: FILTER_BYTES = 64
cdef enum: FILTER_WORDS = 15
cdef enum: FILTER_BLOCKS_PER_PAGE = 63
cdef enum: FILTER_BITS_PER_KEY = 8
cdef uint64 ODD = 0x9e3779b97f4a7c15
