-- The column may be NULL, so code that does not know it can still insert orders.
ALTER TABLE orders ADD COLUMN confirmed_at timestamptz;
CREATE INDEX unconfirmed ON orders (taken_at) WHERE confirmed_at IS NULL;
