# Answers a whole query at once, like ledger/query/queries.py. Part of paging.pyx.

cdef enum:
    # A query may do this much work, which takes about two milliseconds. A read of a file counts as READ_WORK, and a
    # look at a row in memory as 1.
    WORK_MAX = 16384
    READ_WORK = 12
    REPLY_BYTES_MAX = 256 * 1024
    # A columnar file takes up to ten reads for a row. So a longer page is left to the Pager before any work is wasted.
    COLUMNAR_ITEMS_MAX = 100
    HITS_MAX = 8
    PROBES_MAX = 2
    GROUP_SEGMENTS_MAX = 32


@cython.final
cdef class Replier(RowReader):
    """Encodes the reply to a query without yielding and without waiting for the disk, or raises NotAtOnce.

    It opens no file and repairs none, and it takes the read cache's lock only if that is free. It raises
    CorruptionError for a file whose numbers contradict each other. history/quick_replies.py is its only user.

    A query goes on past rows that are not cached, to find its other misses. **Its result is then wrong**, so the caller
    must look at `cache.misses` after each query, and reset it.

    `_block_columns` are those of the block in memory that has the rows [`_block_first`, `_block_end`). Once a query
    has used the key index, `_id_runs` has its files with their bounds, and `_target_runs` those that have other keys.
    """

    cdef object _archive, _sealed, _opened, _lock, _end_until, _is_in_prefix, _tables, _transfers
    cdef str _files_account
    cdef Form _account_form
    cdef tuple _block_columns, _hash_keys
    cdef list _id_runs, _target_runs
    cdef int64 _block_first, _block_end, _base, _segments, _work, _reads_before
    cdef bint _is_locked

    def __init__(self, encoding, archive, end_until, int64 directory_bytes):
        RowReader.__init__(self, encoding, Cache(directory_bytes, may_wait=False))
        self._archive, self._sealed, self._end_until = archive, archive.sealed, end_until
        self._opened, self._lock = archive.opened, archive.read_cache.lock
        self._account_form = Form(*encoding.account_form)
        self._is_in_prefix, self._files_account = encoding.is_in_prefix, encoding.files_account

    cdef int _start(self, tables) except -1:
        accounts, transfers = tables.accounts, tables.transfers
        self._begin(accounts.ids, accounts.currencies)
        self._tables, self._transfers, self._base, self._segments = tables, transfers, transfers.base, transfers.base_segment
        self._block_first = self._block_end = self._work = 0
        self._reads_before = self.cache.reads
        return 0

    cdef int _finish(self) except -1:
        self._tables = self._transfers = self._block_columns = self._id_runs = self._target_runs = None
        if self._is_locked:
            self._is_locked = False
            self._lock.release()
        return self._end()

    cdef inline int _charge(self) except -1:
        self._work += 1
        if self._work + READ_WORK * (self.cache.reads - self._reads_before) > WORK_MAX:
            raise NotAtOnce
        if self._reply.size > REPLY_BYTES_MAX:
            raise NotAtOnce
        return 0

    # The queries.

    def accounts(self, tables, list ids not None, list rows not None, details):
        """Return the msgpack of `Queries.lookup_accounts`.

        `rows` has the number of each account or None, and `details` iterates over the details of those that exist.
        """
        accounts = tables.accounts
        # These are the columns of an AccountRecord's numbers, in its order. Its other fields have None.
        cdef tuple columns = (
            None, None, accounts.codes, None, accounts.flags, accounts.limits, None, accounts.created_at,
            accounts.debits_pending, accounts.debits_posted, accounts.credits_pending, accounts.credits_posted, None, None,
        )
        self._start(tables)
        try:
            for account_id, row in zip(ids, rows):
                self._charge()
                if row is None:
                    self._reply.put(b"\xc0", 1)
                else:
                    self._put_account(accounts, columns, account_id, row, next(details))
            return self._reply.as_array(len(ids))
        finally:
            self._finish()

    def transfers(self, tables, list ids not None, str prefix not None):
        """Return the msgpack of `LookupReply.transfers` (server/queries/query_replies.py)."""
        self._start(tables)
        try:
            for transfer_id in ids:
                self._charge()
                try:
                    is_found = self._find(transfer_id) and self._cells[FLAGS] != NOTE
                    if is_found and (not prefix or self._is_visible(prefix)):
                        self._put_looked_up()
                    else:
                        self._reply.put(b"\xc0", 1)
                except NotCached:
                    continue
            return self._reply.as_array(len(ids))
        finally:
            self._finish()

    def balance_at(self, tables, int64 account, int64 time):
        """Return the msgpack of the account's balances after its last row at or before `time`, or None without one."""
        self._start(tables)
        try:
            if not self._load_last_row(account, time):
                return None
            self._put(self._balance_form)
            return self._reply.start()[: self._reply.size]
        finally:
            self._finish()

    def page(self, tables, int64 account, query, int64 cursor, bint with_balances, tuple limits not None):
        """Return the msgpack of the items of `Queries.account_reply`, and the row for its cursor or None.

        `cursor` is the row of the query's cursor, or -1. `limits` are the most items and the most rows to look at.
        """
        cdef Page page
        page.account, page.with_balances, page.newest_first = account, with_balances, query.newest_first
        page.limit, page.looked_at_max = min(<int64>query.limit, <int64>limits[0]), limits[1]
        page.wanted, page.count, page.looked_at, page.next_row = _filter_of(query), 0, 0, -1
        self._start(tables)
        try:
            self._choose_rows(&page, query, cursor)
            self._id, self._currency, self._account = self._ids[account], self._currencies[account], account
            if page.newest_first:
                self._add_recent(&page)
            if page.next_row < 0 and page.first < min(page.last, self._base):
                self._add_sealed(&page)
            if page.next_row < 0 and not page.newest_first:
                self._add_recent(&page)
            return self._reply.as_array(page.count), None if page.next_row < 0 else page.next_row
        finally:
            self._finish()

    # Accounts.

    cdef int _put_account(self, accounts, tuple columns, str account_id, int64 row, tuple details) except -1:
        """Append an AccountRecord. Its form has a placeholder for each field, in order."""
        for column in columns:
            if column is not None:
                _prefetch_cell(column, row)
        cdef int64 guards = _cell(accounts.guards, row)
        cdef Form form = self._account_form
        cdef Py_ssize_t size
        cdef const char *data
        cdef int at, next_text = 0
        (reference, metadata), changed = details, accounts.changed_metadata.get(row)
        if guards & CLOSED:
            status = "closed"
        elif guards & FROZEN:
            status = "frozen"
        else:
            status = "open"
        # These are the fields that are not numbers. None stands for the metadata.
        cdef tuple texts = (account_id, self._currencies[row], reference, status, None, accounts.callers[row])
        assert len(columns) == form.count
        for at in range(form.count):
            form.put_literal(self._reply, at)
            if columns[at] is not None:
                self._reply.number(_cell(columns[at], row))
                continue
            if texts[next_text] is None:
                data = PyUnicode_AsUTF8AndSize(metadata if changed is None else changed, &size)
                self._put_metadata(data, size)
            else:
                self._reply.name(texts[next_text])
            next_text += 1
        return form.put_literal(self._reply, form.count)

    # The rows in memory (ledger/query/recent_history.py and ledger/tables/account_histories.py).

    cdef int64 _place_in_block(self, int64 row) except -1:
        """Make `_block_columns` those of the block that has this row, and return the row's place in them."""
        cdef list firsts
        cdef int64 low = 0, high, middle
        self._charge()
        if not self._block_first <= row < self._block_end:
            firsts = self._transfers.firsts
            high = len(firsts)
            while low < high:
                middle = (low + high) // 2
                low, high = (middle + 1, high) if <int64>firsts[middle] <= row else (low, middle)
            assert low > 0
            self._block_columns, self._block_first = self._transfers.blocks[low - 1].all, firsts[low - 1]
            assert len(self._block_columns) == self._count
            self._block_end = self._block_first + len(self._block_columns[FLAGS])
        return row - self._block_first

    cdef inline int64 _recent(self, int64 row, int column) except? -1:
        cdef int64 place = self._place_in_block(row)
        return _cell(self._block_columns[column], place)

    cdef int _load_recent(self, int64 row) except -1:
        cdef int64 place = self._place_in_block(row)
        return self._load_from_memory(self._block_columns, place, row)

    cdef int _load_balances(self, int64 account, rows, int64 position) except -1:
        """Set the balances to those after the row at this position of the account's history, `rows`."""
        cdef int64 known = min(<int64>len(rows), (position // CHECKPOINT_ROWS + 1) * CHECKPOINT_ROWS), at, place, flags
        # The sums wrap around like unsigned numbers, although their final values fit.
        cdef uint64 *balances = <uint64 *>self._cells + self._count
        cdef uint64 *side
        if known % CHECKPOINT_ROWS:
            accounts = self._tables.accounts
            balances[0], balances[1] = _cell(accounts.debits_pending, account), _cell(accounts.debits_posted, account)
            balances[2], balances[3] = _cell(accounts.credits_pending, account), _cell(accounts.credits_posted, account)
        else:
            checkpoints = self._tables.histories.rows.checkpoints[account]
            for at in range(4):
                balances[at] = _cell(checkpoints, known // CHECKPOINT_ROWS * 4 - 4 + at)
        for at in range(position + 1, known):
            place = self._place_in_block(_cell(rows, at))
            columns = self._block_columns
            flags, side = _cell(columns[FLAGS], place), balances + 2 * (_cell(columns[DEBIT], place) != account)
            if flags & PENDING:
                side[0] -= _cell(columns[AMOUNT], place)
                continue
            if flags & ENDING:
                side[0] += _cell(columns[TARGET_AMOUNT], place)
            if flags & POST or not flags & ENDING:
                side[1] -= _cell(columns[AMOUNT], place)
        return 0

    cdef int64 _sort_time(self, rows, int64 position) except? -1:
        """Return the key for a search by time, like `AccountHistories._sort_time`."""
        cdef int64 time = self._recent(_cell(rows, position), TIMESTAMP)
        if self._transfers.is_out_of_order:
            while self._recent(_cell(rows, position), FLAGS) == EXPIRY and position + 1 < len(rows):
                position += 1
                time = min(time, self._recent(_cell(rows, position), TIMESTAMP))
        return time

    cdef bint _load_last_recent(self, int64 account, int64 time) except -1:
        rows = self._tables.histories.rows[account]
        cdef int64 live = _count_up_to(rows, len(rows), self._base - 1), low = live, high = len(rows), middle
        while low < high:
            middle = (low + high) // 2
            low, high = (middle + 1, high) if self._sort_time(rows, middle) <= time else (low, middle)
        if low == live:
            return False
        self._load_recent(_cell(rows, low - 1))
        self._load_balances(account, rows, low - 1)
        return True

    # The segments on disk (history/account_history.py).

    cdef int _lock_files(self) except -1:
        if not self._is_locked:
            if not self._lock.acquire(False):
                raise FilesLocked
            self._is_locked = True
        return 0

    cdef File _open(self, number):
        """Return a lookup file if it is open. That of a missing segment never is."""
        self._lock_files()
        lookup = self._opened.get(number)
        if lookup is None:
            raise NotAtOnce
        self._opened.move_to_end(number)
        return <File?>lookup.compiled

    cdef File _file_of_row(self, int64 row):
        return self._open(max(0, _count_up_to(self._sealed.firsts, self._segments, row) - 1))

    cdef Walk _walk(self, int64 account, int64 first, int64 last, int64 step) except *:
        """Return the segments with the rows [first, last), except those older than the account."""
        sealed = self._sealed
        cdef int64 start = _count_up_to(sealed.ends, self._segments, first)
        start = max(start, _count_up_to(sealed.account_ends, self._segments, account))
        self._lock_files()
        if self._archive.by_account.damaged:
            raise NotAtOnce
        return Walk(account, start, _count_up_to(sealed.firsts, self._segments, last - 1), step, -GROUP_SEGMENTS_MAX, 0)

    cdef int64 _next_segment(self, Walk *walk) except -2:
        """Return the next segment that may have rows of the account, or -1, like `AccountSegmentIndex.segments_with`."""
        index = self._archive.by_account
        cdef int64 number, width = index.width
        cdef uint32_t bits
        while walk.start < walk.stop:
            self._charge()
            number = walk.start if walk.step > 0 else walk.stop - 1
            if walk.group <= number < walk.group + width:
                bits = walk.bits & (~0U << (number - walk.group) if walk.step > 0 else ~0U >> (31 - number + walk.group))
                if not bits:
                    _pass(walk, walk.group + width - 1 if walk.step > 0 else walk.group)
                    continue
                number = walk.group + (trailing_zeros(bits) if walk.step > 0 else 31 - leading_zeros(bits))
                if not walk.start <= number < walk.stop:
                    break
            elif self._find_group(walk, index.runs, number, width):
                continue
            _pass(walk, number)
            return number
        return -1

    cdef bint _find_group(self, Walk *walk, tuple runs, int64 number, int64 width) except -1:
        """Go on to the account's next group of segments in the run that covers `number`, or else past that run.

        Return False if no run covers the segment.
        """
        cdef int64 first, last, place, group = number - number % width
        cdef int64 key = (walk.account << SEGMENT_BITS) + group
        cdef Entry entry
        cdef Run run
        for covering in reversed(runs):
            first, last = covering.head.first, covering.head.last
            if number > last:
                return False
            if number < first:
                continue
            run = _compiled(covering)
            place = run.count_below(self.cache, key + (walk.step < 0)) - (walk.step < 0)
            entry = run.entry(self.cache, place) if 0 <= place < run.count else Entry(~0ULL, 0)
            if entry.key >> SEGMENT_BITS != <uint64>walk.account:
                _pass(walk, last if walk.step > 0 else first)
                return True
            walk.group, walk.bits = entry.key & ((1ULL << SEGMENT_BITS) - 1), entry.value
            run.check(first <= walk.group <= last and (walk.group - group) * walk.step >= 0 and not walk.group % width)
            if walk.group != group:
                _pass(walk, walk.group - 1 if walk.step > 0 else walk.group + width)
            return True
        return False

    cdef bint _is_dense(self, int64 number) except -1:
        """Return whether a segment's lookup file is open and row-major, and has an entry for each account on average."""
        lookup = self._opened.get(number)
        return lookup is not None and (<File?>lookup.compiled).entry_count >= _cell(self._sealed.account_ends, number)

    cdef bint _load_last_row(self, int64 account, int64 time) except -1:
        """Load the account's last row at or before `time`, with its balances. Return whether there is one."""
        if self._load_last_recent(account, time):
            return True
        if self._base == <int64>self._transfers.first_number:
            return False
        cdef Walk walk = self._walk(account, 0, self._base, -1)
        walk.stop = min(walk.stop, <int64>self._end_until(time))
        # Reading a directory costs less than asking the index, so begin with that where the account probably has rows.
        for _ in range(PROBES_MAX):
            if walk.start >= walk.stop or not self._is_dense(walk.stop - 1):
                break
            walk.stop -= 1
            if self._load_last(self._open(walk.stop), account, self._base, time):
                return True
        cdef int64 number = self._next_segment(&walk)
        while number >= 0 and not self._load_last(self._open(number), account, self._base, time):
            number = self._next_segment(&walk)
        return number >= 0

    # Pages.

    cdef int _choose_rows(self, Page *page, query, int64 cursor) except -1:
        """Set the range of rows that the query's times and its cursor leave, like `Queries._account_rows`."""
        cdef int64 start = self._transfers.first_number, time
        page.first, page.last = start, INT64_MAX
        if page.wanted.time_from > 0:
            time = page.wanted.time_from - (query.time_from <= INT64_MAX)
            if time == INT64_MAX:
                page.first = INT64_MAX
            elif self._load_last_row(page.account, time):
                page.first = self._number + 1
        if page.wanted.time_to < INT64_MAX:
            time = page.wanted.time_to
            page.last = self._number + 1 if time >= 0 and self._load_last_row(page.account, time) else start
        if cursor >= 0 and page.newest_first:
            page.last = min(page.last - 1, cursor) + 1
        elif cursor >= 0:
            page.first = max(page.first, cursor)
        return 0

    cdef int _add_recent(self, Page *page) except -1:
        rows = self._tables.histories.rows[page.account]
        cdef int64 first = _count_up_to(rows, len(rows), max(page.first, self._base) - 1), at, position
        cdef int64 end = _count_up_to(rows, len(rows), page.last - 1)
        for at in range(end - first):
            position = end - 1 - at if page.newest_first else first + at
            if _is_full(page):
                page.next_row = _cell(rows, position)
                break
            self._load_recent(_cell(rows, position))
            if self._look_at_row(page):
                if page.with_balances:
                    self._load_balances(page.account, rows, position)
                self._put_item(page)
        return 0

    cdef int _add_sealed(self, Page *page) except -1:
        cdef int64 last = min(page.last, self._base)
        cdef Walk walk = self._walk(page.account, page.first, last, -1 if page.newest_first else 1)
        cdef int64 number = self._next_segment(&walk)
        while number >= 0:
            try:
                self._add_segment(page, self._open(number), last)
            except NotCached:
                # Assume that the segment has one item, so that no more directories are fetched than the page can need.
                if _is_full(page):
                    raise
                page.count += 1
            if page.next_row >= 0:
                break
            number = self._next_segment(&walk)
        return 0

    cdef int _add_segment(self, Page *page, File file, int64 last) except -1:
        if not file.is_row_major and page.limit > COLUMNAR_ITEMS_MAX:
            raise NotAtOnce
        cdef Range entries = self.cache.entries(file, page.account, page.first, last)
        cdef int64 at, entry, count
        for at in range(entries.end - entries.first):
            entry = entries.end - 1 - at if page.newest_first else entries.first + at
            if _is_full(page):
                page.next_row = file.first + self.cache.place(file, entry)
                return file.check(page.first <= page.next_row < last)
            self._charge()
            count = page.count
            try:
                self._load_entry(file, page.account, entry)
                if self._look_at_row(page):
                    self._put_item(page)
            except NotCached:
                page.count = count + 1
        return 0

    cdef inline bint _look_at_row(self, Page *page) noexcept:
        """Count the current row as looked at, and return whether it belongs on the page."""
        page.looked_at += 1
        self._note_ending()
        return self._is_wanted(&page.wanted, page.account)

    cdef int _put_item(self, Page *page) except -1:
        page.count += 1
        if page.with_balances:
            return self._put(self._balance_form)
        if not self._is_ordinary():
            raise NotAtOnce
        cdef int status = self._known_status()
        return self._put_transfer(LISTED, self._hold_status() if status == UNKNOWN else status)

    cdef int _hold_status(self) except -1:
        """Return the status of the current row's hold. An old one that goes on in a later row is left to Python."""
        cdef Totals ending
        known = self._tables.pendings.try_status(self._cells[LINK])
        if known is not None:
            assert OPEN <= <int>known <= EXPIRED
            if <int>known in (OPEN, EXPIRED) or not self._tables.uses_cards:
                return known
            if self._number >= <int64>self._transfers.firsts[0]:
                self._read_text(ID)
                hold_id = self._text.start()[: self._text.size].decode("utf-8").partition(" ")[0]
                newest = self._transfers.newest_successor(hold_id)
                if newest is not None:
                    known = self._tables.pendings.try_status(newest.link)
                if known is None:
                    raise NotAtOnce
                return known
        ending = self._ending()
        if ending.flags & (KEEP_REST | ADJUST):
            raise NotAtOnce
        return _status_after(ending.flags)

    # Lookups by id (ledger/query/history.py, ledger/query/transfer_status.py and history/queries.py).

    cdef bint _find(self, str transfer_id) except -1:
        """Load the row with this id, and return whether there is one."""
        cdef int64 row, kept = self._transfers.firsts[0]
        cdef Py_ssize_t size
        cdef const char *text = PyUnicode_AsUTF8AndSize(transfer_id, &size)
        found = self._transfers.rows.get(transfer_id)
        if found is None:
            return size and self._segments and self._find_sealed(text, size, kept)
        row = found
        if row >= kept:
            self._load_recent(row)
        else:
            cells, place = self._transfers.retained.place_of_row(row)
            self._load_from_memory(cells.all, place, row)
        return True

    cdef int _list_key_runs(self) except -1:
        """List the files of the key index, which can rule out a key only if no segment is missing."""
        if self._id_runs is not None:
            return 0
        self._lock_files()
        if self._sealed.missing:
            raise NotAtOnce
        index = self._archive.index
        self._hash_keys = tuple(index.hasher.keys)
        self._id_runs = [(run, run.head.bounds) for run in index.runs if <int64>run.head.first < self._segments]
        self._target_runs = [run for run, _ in self._id_runs if run.head.other_keys]
        return 0

    cdef int _hits(self, run, uint64 fingerprint, int64 end, int64 *rows, bint asks_filter) except -1:
        """Store the rows below `end` that a run has under a fingerprint in `rows`, and return how many there are."""
        cdef Run compiled = _compiled(run)
        cdef int64 place, ordinal, number, row, count = 0
        cdef Entry entry
        try:
            if not compiled.count or asks_filter and not compiled.may_have(self.cache, fingerprint, run.memory):
                return 0
        except NotCached:
            return 0  # Go on to the filters of the other runs.
        sealed, place = self._sealed, compiled.count_below(self.cache, fingerprint)
        while place < compiled.count:
            self._charge()
            entry = compiled.entry(self.cache, place)
            if entry.key != fingerprint:
                break
            if count == HITS_MAX:
                raise NotAtOnce
            ordinal, place = <uint64><int64>run.head.base + entry.value, place + 1
            number = _count_up_to(sealed.bases, self._segments, ordinal) - 1
            compiled.check(number >= 0)
            row = ordinal - _cell(sealed.bases, number) + _cell(sealed.firsts, number)
            # Other positions are refused ids, or in segments that the ledger has not dropped.
            if row < min(end, _cell(sealed.ends, number)):
                rows[count] = row
                count += 1
        return count

    cdef bint _find_sealed(self, const char *text, int64 size, int64 end) except -1:
        self._list_key_runs()
        cdef uint64 fingerprint = _fingerprint(text, size, self._hash_keys[0])
        cdef list runs = [run for run, bounds in self._id_runs if _is_within(text, size, bounds)]
        cdef int64[HITS_MAX] rows
        cdef int at
        cdef File file
        for run in runs:
            # If only one run can have the id, its filter could save one read at most, and may take one.
            for at in range(self._hits(run, fingerprint, end, rows, len(runs) > 1)):
                file = self._file_of_row(rows[at])
                self._load(file, rows[at] - file.first)
                self._read_text(ID)
                if self._text.size == size and not memcmp(self._text.start(), text, size):
                    return True
        return False

    cdef Totals _targeting(self, int64 end) except *:
        """Add up the rows on disk below `end` that post, void, expire or reverse the current row, which stays loaded."""
        self._list_key_runs()
        cdef uint64 fingerprint = _fingerprint(<const char *>&self._number, 8, self._hash_keys[3])
        cdef int64 own = _count_up_to(self._sealed.firsts, self._segments, self._number) - 1, flags
        cdef int64[HITS_MAX] rows
        cdef Totals totals = Totals(0, 0)
        cdef const char *row
        cdef int at
        cdef File file
        for run in self._target_runs:
            if <int64>run.head.last >= own:
                for at in range(self._hits(run, fingerprint, end, rows, True)):
                    file = self._file_of_row(rows[at])
                    row = self.cache.row(file, rows[at] - file.first)
                    flags = _value(row, &file.column[<int>FLAGS].number)
                    if flags & TARGETED and _value(row, &file.column[<int>LINK].number) == self._number:
                        totals.flags |= flags
                        totals.amount = <uint64>totals.amount + _value(row, &file.column[<int>AMOUNT].number)
        return totals

    cdef Totals _ending(self) except *:
        """Return the flags and the amount of the row that has ended the current row, which is a hold."""
        cdef Totals found = self._targeting(self._base) if self._number < self._base else Totals(0, 0)
        if found.flags:
            return found
        # That row has the hold's two accounts, so it is in both their histories. Search the shorter one.
        lists = self._tables.histories.rows
        rows, others = lists[self._cells[DEBIT]], lists[self._cells[CREDIT]]
        if len(others) < len(rows):
            rows = others
        cdef int64 at, row
        for at in range(_count_up_to(rows, len(rows), max(self._number, self._base - 1)), len(rows)):
            row = _cell(rows, at)
            if self._recent(row, LINK) == self._number and self._recent(row, FLAGS) & ENDING:
                return Totals(self._recent(row, FLAGS), self._recent(row, AMOUNT))
        raise NotAtOnce

    cdef bint _is_visible(self, str prefix) except -1:
        """Return whether a caller limited to `prefix` may see the current row (server/writes/account_scope.py)."""
        debit = self._name_in(self._ids, self._cells[DEBIT])
        if debit == self._files_account:
            raise NotAtOnce
        is_in = self._is_in_prefix
        return is_in(debit, prefix) or is_in(self._name_in(self._ids, self._cells[CREDIT]), prefix)

    cdef int _put_looked_up(self) except -1:
        if not self._is_ordinary():
            raise NotAtOnce
        if self._cells[FLAGS] & PENDING:
            return self._put_hold()
        if self._cells[FLAGS] & VOID:
            return self._put_transfer(LISTED, NO_HOLD)
        amounts, number = self._transfers.reversed_amounts, self._number
        cdef int64 kept = self._transfers.firsts[0]
        undone = amounts.reversed_refunds.get(number)
        refunded = amounts.in_memory(number) - (undone or 0)
        if self._number < kept:
            if self._tables.evicts_outcomes:
                refunded += self._targeting(kept).amount
            # Python finds out how much of these refunds was reversed in turn, and remembers that for the next lookup.
            if refunded and undone is None or not 0 <= refunded <= INT64_MAX:
                raise NotAtOnce
        self._cells[self._count + REFUNDED] = refunded
        return self._put_transfer(PAID, NO_HOLD)

    cdef int _put_hold(self) except -1:
        """Append a hold with its state. One that was adjusted or partly captured has more rows, and is left to Python."""
        cdef int64 *cells = self._cells
        cdef Totals ending = Totals(0, 0)
        if self._tables.pendings.try_status(cells[LINK]) != OPEN:
            ending = self._ending()
        if (cells[FLAGS] | ending.flags) & (KEEP_REST | ADJUST):
            raise NotAtOnce
        if not (0 <= cells[TIMEOUT_S] < 1LL << 32 and 0 <= cells[TIMESTAMP] < 1LL << 62):
            raise NotAtOnce
        cdef int status = _status_after(ending.flags) if ending.flags else OPEN
        if cells[TIMEOUT_S] and not cells[EXPIRES_AT]:
            cells[EXPIRES_AT] = cells[TIMESTAMP] + cells[TIMEOUT_S] * NANOSECONDS
        cells[self._count + CAPTURED] = ending.amount if status == POSTED else 0
        cells[self._count + REMAINING] = cells[AMOUNT] if status == OPEN else 0
        return self._put_transfer(HELD, status)
