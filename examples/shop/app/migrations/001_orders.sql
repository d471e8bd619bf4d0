CREATE TABLE IF NOT EXISTS orders (
    id text PRIMARY KEY,
    item text NOT NULL,
    taken_at timestamptz NOT NULL DEFAULT now()
);
