-- A ledger as an engineer would build it in PostgreSQL, with :accounts accounts and :transfers transfers.
-- Accounts are numbers and ids are UUIDs, which suits PostgreSQL better than the texts that raftpay is given.

CREATE TABLE accounts (
    id bigint PRIMARY KEY,
    debits_pending bigint NOT NULL DEFAULT 0,
    debits_posted bigint NOT NULL,
    credits_pending bigint NOT NULL DEFAULT 0,
    credits_posted bigint NOT NULL,
    overdraft_limit bigint NOT NULL DEFAULT 1000000000000,
    created_at timestamptz NOT NULL DEFAULT now(),
    currency text NOT NULL DEFAULT 'EUR',
    status text NOT NULL DEFAULT 'open'
) WITH (fillfactor = 70);  -- The free space lets an update stay in its page, and leave the index alone.

-- Each transfer has the balances that it left, so a past balance needs no sum.
CREATE TABLE transfers (
    id uuid NOT NULL,
    debit_account bigint NOT NULL,
    credit_account bigint NOT NULL,
    amount bigint NOT NULL,
    time timestamptz NOT NULL,
    debit_balance bigint NOT NULL,
    credit_balance bigint NOT NULL,
    transaction_id uuid,
    currency text NOT NULL,
    reference text NOT NULL DEFAULT ''
);

CREATE FUNCTION id_of(number bigint) RETURNS uuid IMMUTABLE LANGUAGE sql
RETURN lpad(to_hex(number), 32, '0')::uuid;

CREATE FUNCTION time_of(number bigint) RETURNS timestamptz IMMUTABLE LANGUAGE sql
RETURN to_timestamp(1700000000 + number / 1000.0::float8);

-- New ids rise, like those that raftpay is given.
CREATE SEQUENCE numbers START 1000000000000;

-- Returns a result with the name that raftpay would give it.
CREATE FUNCTION transfer(new_id uuid, debit bigint, credit bigint, amount bigint, whole uuid DEFAULT NULL)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    payer accounts;
    payee accounts;
    earlier transfers;
BEGIN
    IF amount < 0 THEN RETURN 'amount_out_of_range'; END IF;
    IF debit = credit THEN RETURN 'accounts_must_be_different'; END IF;
    -- Accounts are locked in the order of their ids, so that no two transfers deadlock.
    IF debit < credit THEN
        SELECT * INTO payer FROM accounts WHERE id = debit FOR NO KEY UPDATE;
    END IF;
    SELECT * INTO payee FROM accounts WHERE id = credit FOR NO KEY UPDATE;
    IF debit > credit THEN
        SELECT * INTO payer FROM accounts WHERE id = debit FOR NO KEY UPDATE;
    END IF;
    SELECT * INTO earlier FROM transfers WHERE id = new_id;
    IF FOUND THEN
        IF (earlier.debit_account, earlier.credit_account, earlier.amount) = (debit, credit, amount) THEN
            RETURN 'exists';
        END IF;
        RETURN 'exists_with_different_fields';
    END IF;
    IF payer.id IS NULL OR payee.id IS NULL THEN RETURN 'account_not_found'; END IF;
    IF payer.currency <> payee.currency THEN RETURN 'accounts_must_have_the_same_currency'; END IF;
    IF payer.status <> 'open' OR payee.status = 'closed' THEN RETURN 'account_not_open'; END IF;
    IF payer.debits_pending + payer.debits_posted + amount > payer.credits_posted + payer.overdraft_limit THEN
        RETURN 'exceeds_credits';
    END IF;
    UPDATE accounts SET debits_posted = debits_posted + amount WHERE id = debit;
    UPDATE accounts SET credits_posted = credits_posted + amount WHERE id = credit;
    INSERT INTO transfers VALUES (
        new_id, debit, credit, amount, clock_timestamp(),
        payer.credits_posted - payer.debits_posted - amount, payee.credits_posted - payee.debits_posted + amount,
        whole, payer.currency
    );
    RETURN 'created';
END $$;

-- Makes all legs or none. A refused leg raises an error, which undoes the others.
CREATE FUNCTION transaction_of(ids uuid[], debits bigint[], credits bigint[], amounts bigint[])
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    result text;
BEGIN
    PERFORM FROM accounts WHERE id = ANY (debits || credits) ORDER BY id FOR NO KEY UPDATE;
    FOR leg IN 1 .. cardinality(ids) LOOP
        result := transfer(ids[leg], debits[leg], credits[leg], amounts[leg], ids[1]);
        IF result NOT IN ('created', 'exists') THEN RAISE EXCEPTION 'leg %: %', leg, result; END IF;
    END LOOP;
    RETURN result;
END $$;

SET work_mem = '256MB';
SET maintenance_work_mem = '256MB';
SELECT setseed(0);

CREATE TEMPORARY TABLE drawn AS
SELECT number, debit, (debit + 1 + floor(random() * (:accounts - 1))::bigint) % :accounts AS credit
FROM (SELECT number, floor(random() * :accounts)::bigint AS debit FROM generate_series(0, :transfers - 1) number) payers;

CREATE TEMPORARY TABLE sides AS
SELECT number, account, change, sum(change) OVER (PARTITION BY account ORDER BY number) AS balance
FROM (SELECT number, debit AS account, -1 AS change FROM drawn UNION ALL SELECT number, credit, 1 FROM drawn) moves;
ANALYZE sides;

INSERT INTO transfers
SELECT id_of(number), payer.account, payee.account, 1, time_of(number), payer.balance, payee.balance, NULL, 'EUR'
FROM sides payer JOIN sides payee USING (number) WHERE payer.change = -1 AND payee.change = 1 ORDER BY number;

INSERT INTO accounts (id, debits_posted, credits_posted)
SELECT account, count(*) FILTER (WHERE change = -1), count(*) FILTER (WHERE change = 1)
FROM generate_series(0, :accounts - 1) account LEFT JOIN sides USING (account) GROUP BY account ORDER BY account;

ALTER TABLE transfers ADD PRIMARY KEY (id);
CREATE INDEX ON transfers (debit_account, time) INCLUDE (debit_balance);
CREATE INDEX ON transfers (credit_account, time) INCLUDE (credit_balance);
VACUUM (FREEZE, ANALYZE) accounts, transfers;
