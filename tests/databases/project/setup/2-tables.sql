create table orders (name text);
