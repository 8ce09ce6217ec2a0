# Reads lookup files (history/index/lookup_reader.py). Part of paging.pyx.
# No number in a file is trusted, whatever its checksum: all bytes come through Cache.copy and Cache._read_record, which
# check their bounds.

cdef object crc32c, mmap, MAP_PRIVATE
from crc32c import crc32c
from mmap import MAP_PRIVATE, mmap

cdef enum:
    # A row's cells are the columns of ledger/row.py and eight balances.
    CELLS_MAX = 40
    # This sanity limit is far above the size of any valid text or directory index.
    PIECE_BYTES_MAX = 1 << 20
    # The cache has the newest few pages and rows that were read, and some pages from the upper levels of the indexes.
    RECENT_PAGES = 16
    UPPER_PAGES = 240
    RECENT_ROWS = 32
    BLOCKS_MIN = 16
    MISSES_MAX = 128

cdef struct Section:
    int64 start, size

cdef struct Field:
    int64 offset
    uint64 mask, least

cdef struct Column:
    # `size` is used in a row-major file, and `texts` and `ends` in a columnar one. Callers' names have all three.
    Field number, size
    Section texts, ends

cdef struct Range:
    int64 first, end

# This names what a slot of the cache has. No file has the serial 0.
cdef struct Tag:
    int64 serial, number

cdef struct Miss:
    int descriptor
    int64 offset, size

cdef int64 _opened = 0


class NotAtOnce(Exception):
    """Stops a query of the Replier that needs a wait for the disk, a repair, too much work, or a rare rule."""


class FilesLocked(NotAtOnce):
    """Stops a query that needs the files while another thread reads them."""


class NotCached(NotAtOnce):
    """Stops one part of a query at a miss. The other parts may go on, so that the disk works on all misses at once."""


@cython.final
cdef class Misses:
    """Reads that did not find their bytes in the page cache. Each has already made the kernel ask the disk."""

    cdef Miss[MISSES_MAX] _misses
    cdef readonly int count

    def wait(self):
        """Block until the kernel has the bytes of all misses, without the GIL. Return False if a read has failed.

        This needs no lock. The bytes are thrown away, so it does no harm if a file has been closed meanwhile.
        """
        cdef char[PAGE_BYTES + RECORD_BYTES_MAX] unused
        cdef Miss *miss = self._misses
        cdef Miss *end = miss + self.count
        with nogil:
            while miss < end and pread(miss.descriptor, unused, miss.size, miss.offset) == miss.size:
                miss += 1
        return miss == end


cdef inline int64 _value(const char *row, const Field *field) noexcept:
    """Return a number of a row. The row must be followed by eight bytes that may be read."""
    cdef uint64 word
    memcpy(&word, row + field.offset, 8)
    return <int64>((word & field.mask) + field.least)


cdef inline uint64 _mask_of(int64 width) noexcept:
    return (1ULL << 8 * width) - 1 if width < 8 else ~0ULL


cdef class Pages:
    """An open file of checksummed pages. `descriptor` is -1 if only `pages` can read it."""

    cdef public int descriptor
    cdef object pages
    cdef uint32_t first_crc
    # This identifies the file in the cache.
    cdef int64 serial

    def __init__(self, pages):
        global _opened
        _opened += 1
        self.serial, self.pages, self.first_crc = _opened, pages, pages.first_crc
        self.descriptor = -1 if pages.descriptor is None else pages.descriptor

    @cython.final
    cdef inline int check(self, bint is_sound) except -1:
        if not is_sound:
            raise self.pages.damage()
        return 0


@cython.final
cdef class File(Pages):
    """The layout of an open lookup file. LookupFile.compiled builds it.

    The file has `count` rows from number `first` on, each with the `columns` columns of ledger/row.py.
    """

    cdef int64 first, count, row_bytes, entry_bytes, columns
    cdef bint is_ascending, has_uuids, is_row_major
    cdef Column[CELLS_MAX] column
    cdef Section rows, account_heads
    # Only a columnar file has these.
    cdef Section accounts, entry_starts, entries, caller_numbers
    # Only a row-major file has these. `stored` lists the `stored_count` text columns whose bytes its rows have.
    cdef Section directory, long_texts
    cdef Field long_start
    cdef int64 texts_offset, texts_bytes, entry_count, block_entries, place_bits, stored_count
    cdef int[CELLS_MAX] stored
    cdef uint64 row_salt, directory_salt
    # These two fields cache the directory index and the caller names, once they have been read.
    cdef bytes heads
    cdef dict callers

    def __init__(self, pages, header, list columns not None, long_start, dict sections not None, salts):
        Pages.__init__(self, pages)
        self.callers, self.is_row_major = {}, header.records is not None
        self.is_ascending, self.has_uuids = header.is_ascending, header.has_uuids
        self.first = self._number(header.manifest.rows.first, 0, 1LL << 60)
        self.count = self._number(header.manifest.rows.count, 0, 1LL << 32)
        self.row_bytes, self.columns = self._number(header.row_bytes, 0, RECORD_BYTES_MAX), len(columns) - 8
        assert LATER + 8 <= len(columns) <= CELLS_MAX
        self.rows = self._section(sections, "rows")
        for at, (field, is_text, texts, ends) in enumerate(columns):
            self._describe(at, self._field(field), is_text)
            self.column[<int>at].texts = self._section(sections, texts)
            self.column[<int>at].ends = self._section(sections, ends)
        if self.is_row_major:
            self.long_start, self.long_texts = self._field(long_start), self._section(sections, "long_texts")
            self.row_salt, self.directory_salt = salts
            self._describe_records(header.records, sections)
            return
        self.accounts, self.account_heads = self._section(sections, "accounts"), self._section(sections, "account_heads")
        self.entry_starts = self._section(sections, "entry_starts")
        self.caller_numbers = self._section(sections, "caller_numbers")
        self.entry_bytes = 4 if "entries" in sections else 3
        self.entries = self._section(sections, "entries" if "entries" in sections else "short_entries")

    cdef int _describe(self, int column, Field field, bint is_text) except -1:
        if not is_text:
            self.column[column].number = field
            return 0
        self.column[column].size = field
        if column != CALLER and (field.mask or field.least):
            self.stored[self.stored_count] = column
            self.stored_count += 1
        return 0

    cdef int _describe_records(self, layout, dict sections) except -1:
        self.check(self.row_bytes >= 4 and self.row_bytes % 4 == 0)
        self.directory, self.account_heads = self._section(sections, "directory"), self._section(sections, "heads")
        self.texts_offset = self._number(layout.texts_offset, 0, self.row_bytes)
        self.texts_bytes = self._number(layout.texts_bytes, 0, self.row_bytes - self.texts_offset)
        self.entry_count = self._number(layout.entries, 0, 2 * self.count)
        self.entry_bytes, self.place_bits = self._number(layout.entry_bytes, 1, 8), self._number(layout.place_bits, 0, 32)
        self.block_entries = (BLOCK_BYTES - 4) // self.entry_bytes
        return 0

    cdef int64 _number(self, number, int64 least, int64 most) except -1:
        self.check(least <= number <= most)
        return number

    cdef Field _field(self, described) except *:
        offset, width, least = described
        self.check(0 <= width <= 8 and 0 <= offset <= self.row_bytes - width and -INT64_MAX - 1 <= least <= INT64_MAX)
        return Field(offset, _mask_of(width), <uint64><int64>least)

    cdef Section _section(self, dict sections, name) except *:
        start, size = sections.get(name, (0, 0))
        self.check(not (start | size) >> 48)
        return Section(start, size)


@cython.final
cdef class Cache:
    """Reads parts of files, verifies them, and keeps some. What a method returns is valid until the next call.

    It has `directory_bytes` for the blocks of row-major files' directories. If a read fails or would block, it asks the
    file's Python reader if `may_wait` is set, and raises NotAtOnce otherwise. A read that would block is then added to
    `misses`, and the error is NotCached until those number `misses_max`. `reads` counts the system calls.

    Tests set `is_cached` to a function of a read's descriptor, offset and size, which can turn the read into a miss.
    Evicting the page is not enough: a fast disk can deliver it before the system call returns.
    """

    cdef object _memory
    cdef uint8_t[::1] _view
    cdef char *_pages
    cdef char *_rows
    cdef char *_blocks
    cdef Tag *_block_tags
    cdef Tag[RECENT_PAGES + UPPER_PAGES] _page_tags
    cdef Tag[RECENT_ROWS] _row_tags
    cdef int64 _block_count
    cdef unsigned int _newest
    cdef bint _may_wait
    cdef readonly int64 reads
    cdef public Misses misses
    cdef public int misses_max
    cdef public object is_cached

    def __cinit__(self, int64 directory_bytes, *, bint may_wait):
        cdef int64 page_bytes = (RECENT_PAGES + UPPER_PAGES) * PAGE_BYTES, row_bytes = RECENT_ROWS * RECORD_BYTES_MAX
        self._may_wait = may_wait
        self._block_count = max(<int64>BLOCKS_MIN, directory_bytes // <int64>(BLOCK_BYTES + sizeof(Tag)))
        # An anonymous mapping uses memory only where it is written to. Rows and blocks are followed by other bytes of
        # it, because their numbers are loaded as whole words.
        size = page_bytes + row_bytes + self._block_count * (BLOCK_BYTES + sizeof(Tag))
        self._view = self._memory = mmap(-1, size, MAP_PRIVATE)
        self._pages = <char *>&self._view[0]
        self._rows = self._pages + page_bytes
        self._blocks = self._rows + row_bytes
        self._block_tags = <Tag *>(self._blocks + self._block_count * BLOCK_BYTES)

    cdef bint read(self, Pages file, char *to, int64 size, int64 offset) except -1:
        if file.descriptor < 0 or offset < 0:
            return False
        self.reads += 1
        cdef long done = 0
        if self.is_cached is None or self.is_cached(file.descriptor, offset, size):
            done = read_cached(file.descriptor, to, size, offset)
        if done == size or done < 0 or self._may_wait:
            return done == size
        if self.misses is None:
            self.misses = Misses()
        assert self.misses.count < MISSES_MAX and size <= PAGE_BYTES + RECORD_BYTES_MAX
        self.misses._misses[self.misses.count] = Miss(file.descriptor, offset, size)
        self.misses.count += 1
        raise NotCached if self.misses.count < min(self.misses_max, <int>MISSES_MAX) else NotAtOnce

    # Whole pages.

    cdef const char *page(self, Pages file, int64 number) except NULL:
        cdef unsigned int age, slot
        for age in range(RECENT_PAGES):
            slot = (self._newest - age) % RECENT_PAGES
            if self._page_tags[slot].number == number and self._page_tags[slot].serial == file.serial:
                return self._pages + slot * PAGE_BYTES
        self._newest = (self._newest + 1) % RECENT_PAGES
        return self._read_page(file, number, self._newest)

    cdef const char *upper_page(self, Pages file, int64 number) except NULL:
        cdef unsigned int slot = RECENT_PAGES + ((<uint64>file.serial * ODD >> 32) + number) % UPPER_PAGES
        if self._page_tags[slot].number == number and self._page_tags[slot].serial == file.serial:
            return self._pages + slot * PAGE_BYTES
        return self._read_page(file, number, slot)

    cdef const char *_read_page(self, Pages file, int64 number, unsigned int slot) except NULL:
        cdef char *page = self._pages + slot * PAGE_BYTES
        cdef uint32_t crc
        cdef bytes content
        self._page_tags[slot].serial = 0
        cdef bint is_read = self.read(file, page, PAGE_BYTES, number * PAGE_BYTES)
        memcpy(&crc, page + CONTENT_BYTES, 4)
        view = PyMemoryView_FromMemory(page, CONTENT_BYTES, PyBUF_READ)
        if not is_read or <uint32_t>crc32c(view, <uint32_t>(file.first_crc + number)) != crc:
            if not self._may_wait:
                raise NotAtOnce
            # Fall back to Python, which knows whether this read may block, and which error to raise.
            content = file.pages.pages(number)
            file.check(len(content) == CONTENT_BYTES)
            memcpy(page, <const char *>content, CONTENT_BYTES)
        self._page_tags[slot] = Tag(file.serial, number)
        return page

    cdef int copy(self, File file, Section section, int64 offset, int64 size, void *to) except -1:
        cdef int64 done = 0, at, part
        file.check(0 <= offset and 0 <= size <= section.size - offset)
        while done < size:
            at = section.start + offset + done
            part = min(size - done, CONTENT_BYTES - at % CONTENT_BYTES)
            memcpy(<char *>to + done, self.page(file, at // CONTENT_BYTES) + at % CONTENT_BYTES, part)
            done += part
        return 0

    cdef bytes piece(self, File file, Section section, Range span):
        file.check(0 <= span.end - span.first <= PIECE_BYTES_MAX)
        cdef bytes found = PyBytes_FromStringAndSize(NULL, span.end - span.first)
        self.copy(file, section, span.first, len(found), PyBytes_AS_STRING(found))
        return found

    cdef int64 number(self, File file, Section section, int64 place, int64 width) except -1:
        cdef uint32_t found = 0
        file.check(width <= 4 and 0 <= place <= 0xFFFFFFFFLL)
        self.copy(file, section, place * width, width, &found)
        return found

    cdef Range text(self, File file, int column, int64 place) except *:
        """Return the byte range of a text within the texts of its column."""
        cdef Section ends = file.column[column].ends
        if not ends.size:
            return Range(0, 0)
        cdef int64 end = self.number(file, ends, place, 4)
        return Range(self.number(file, ends, place - 1, 4) if place else 0, end)

    # Rows.

    cdef int _read_record(self, File file, Section section, int64 number, int64 size, uint64 salt, char *to) except -1:
        """Read a record of a row-major file with one system call, and verify it by its own checksum."""
        cdef char[RECORD_BYTES_MAX + 4] stored
        file.check(0 <= number < section.size // size)
        cdef int64 at = section.start + number * size, before = min(size, CONTENT_BYTES - at % CONTENT_BYTES)
        at += at // CONTENT_BYTES * 4
        # If the record continues on the next page, the checksum of the page is in the middle of it.
        cdef bint is_read = self.read(file, stored, size + 4 * (before < size), at)
        if is_read:
            memcpy(to, stored, before)
            memcpy(to + before, stored + before + 4, size - before)
        if not is_read or not _is_intact(to, size, salt + number):
            if not self._may_wait:
                raise NotAtOnce
            self.copy(file, section, number * size, size, to)
            file.check(_is_intact(to, size, salt + number))
        return 0

    cdef const char *row(self, File file, int64 place) except NULL:
        file.check(0 <= place < file.count)
        cdef Tag *tag = self._row_tags + place % RECENT_ROWS
        cdef char *row = self._rows + place % RECENT_ROWS * RECORD_BYTES_MAX
        if tag.number != place or tag.serial != file.serial:
            tag.serial = 0
            if file.is_row_major:
                self._read_record(file, file.rows, place, file.row_bytes, file.row_salt, row)
            else:
                self.copy(file, file.rows, place * file.row_bytes, file.row_bytes, row)
            tag[0] = Tag(file.serial, place)
        return row

    # The index from accounts to rows.

    cdef const char *_block(self, File file, int64 number) except NULL:
        # A row has two entries, so the blocks of consecutive segments get consecutive slots.
        cdef int64 slot = (2 * file.first // file.block_entries + number) % self._block_count
        cdef Tag *tag = self._block_tags + slot
        cdef char *block = self._blocks + slot * BLOCK_BYTES
        if tag.number != number or tag.serial != file.serial:
            tag.serial = 0
            self._read_record(file, file.directory, number, BLOCK_BYTES, file.directory_salt, block)
            tag[0] = Tag(file.serial, number)
        return block

    cdef int64 place(self, File file, int64 entry) except -1:
        cdef Field field
        cdef int64 found
        if file.is_row_major:
            file.check(0 <= entry < file.entry_count)
            field = Field(entry % file.block_entries * file.entry_bytes, (1ULL << file.place_bits) - 1, 0)
            found = _value(self._block(file, entry // file.block_entries), &field)
        else:
            found = self.number(file, file.entries, entry, file.entry_bytes) >> 1
        file.check(found < file.count)
        return found

    cdef Range entries(self, File file, int64 account, int64 first, int64 last) except *:
        """Return the range of the account's index entries whose rows are in [first, last)."""
        cdef Range span
        if file.heads is None:
            file.heads = self.piece(file, file.account_heads, Range(0, file.account_heads.size))
        if file.is_row_major:
            span = Range(self._count_before(file, account), self._count_before(file, account + 1))
        else:
            span = self._columnar_entries(file, account)
        if first > file.first:
            span.first = self._first_from(file, span, first - file.first)
        if last < file.first + file.count:
            span.end = self._first_from(file, span, last - file.first)
        return span

    cdef int64 _first_from(self, File file, Range span, int64 place) except -1:
        cdef int64 middle
        while span.first < span.end:
            middle = (span.first + span.end) // 2
            if self.place(file, middle) < place:
                span.first = middle + 1
            else:
                span.end = middle
        return span.first

    cdef int64 _count_before(self, File file, int64 account) except -1:
        """Return how many entries of a row-major file's directory belong to accounts with lower numbers."""
        cdef int64 number = _count_heads_below(file.heads, account) - 1
        if number < 0:
            return 0
        cdef int64 first = number * file.block_entries, low = 0, middle
        cdef int64 high = min(file.block_entries, file.entry_count - first)
        cdef const char *block = self._block(file, number)
        cdef Field field = Field(0, _mask_of(file.entry_bytes), 0)
        while low < high:
            middle = (low + high) // 2
            if <uint64>_value(block + middle * file.entry_bytes, &field) >> file.place_bits < <uint64>account:
                low = middle + 1
            else:
                high = middle
        return first + low

    cdef Range _columnar_entries(self, File file, int64 account) except *:
        cdef int64 part = _count_heads_below(file.heads, account + 1), middle, found
        cdef int64 low = max(0, part - 1) * HEAD_STRIDE, high = min(part * HEAD_STRIDE, file.accounts.size // 4)
        while low < high:
            middle = (low + high) // 2
            found = self.number(file, file.accounts, middle, 4)
            if found == account:
                low = self.number(file, file.entry_starts, middle, 4)
                return Range(low, self.number(file, file.entry_starts, middle + 1, 4))
            low, high = (middle + 1, high) if found < account else (low, middle)
        return Range(0, 0)


cdef inline int64 _count_heads_below(bytes heads, int64 account) noexcept:
    cdef int64 low = 0, high = len(heads) // 4, middle
    cdef uint32_t head
    while low < high:
        middle = (low + high) // 2
        memcpy(&head, PyBytes_AS_STRING(heads) + 4 * middle, 4)
        low, high = (middle + 1, high) if head < account else (low, middle)
    return low
