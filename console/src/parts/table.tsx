// A table that the user can sort by each column, and filter by the text of all columns.

import type { ComponentChildren, JSX } from "preact";
import { useState } from "preact/hooks";
import { Empty, FilterField } from "./basics";
import { compare, matches } from "./format";

const SHOWN = 200; // number of rows to draw until the user asks for all
const FILTER_FROM = 3; // number of rows from which the table has a filter

export interface Column<T> {
  title: string;
  /** The value for sorting. The filter searches texts, but not numbers. */
  value?(row: T): string | number;
  /** The content of the cell, if it is not the value. */
  cell?(row: T): ComponentChildren;
  /** Narrow screens leave the column out. */
  isWide?: boolean;
}

interface Props<T> {
  /** What the rows are, in the plural. */
  name: string;
  /** In the order that they have until the user chooses a column. */
  rows: readonly T[];
  columns: Column<T>[];
  keyOf(row: T): string;
  classOf?(row: T): string;
  /** The text if there are no rows. */
  empty: string;
}

export function Table<T>({ name, rows, columns, keyOf, classOf, empty }: Props<T>): JSX.Element {
  const [wanted, setWanted] = useState("");
  const [order, setOrder] = useState({ title: "", sign: 1 });
  const [isWhole, setWhole] = useState(false);
  if (rows.length === 0) return <Empty>{empty}</Empty>;

  const textsOf = (row: T): string[] =>
    columns.map((column) => column.value?.(row)).filter((value) => typeof value === "string");
  const found = rows.filter((row) => wanted === "" || matches(wanted, ...textsOf(row)));
  const by = columns.find((column) => column.title === order.title)?.value;
  if (by !== undefined) found.sort((a, b) => order.sign * compare(by(a), by(b)));

  const heading = ({ title, value, isWide }: Column<T>): JSX.Element => {
    const sign = title === order.title && value !== undefined ? order.sign : 0;
    return (
      <th
        key={title}
        class={isWide === true ? "wide" : undefined}
        aria-sort={sign === 0 ? undefined : sign > 0 ? "ascending" : "descending"}
      >
        {value === undefined ? (
          title
        ) : (
          <button type="button" onClick={() => setOrder({ title, sign: sign > 0 ? -1 : 1 })}>
            {title}
          </button>
        )}
      </th>
    );
  };
  return (
    <div class="table">
      {(rows.length >= FILTER_FROM || wanted !== "") && (
        <FilterField value={wanted} onChange={setWanted} label={`Filter ${name}`} />
      )}
      <div class="scrolls">
        <table aria-label={name}>
          <thead>
            <tr>{columns.map(heading)}</tr>
          </thead>
          <tbody>
            {(isWhole ? found : found.slice(0, SHOWN)).map((row) => (
              <tr key={keyOf(row)} class={classOf?.(row)}>
                {columns.map(({ title, cell, value, isWide }) => (
                  <td key={title} class={isWide === true ? "wide" : undefined}>
                    {(cell ?? value)?.(row)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {found.length === 0 && <Empty>No {name} match.</Empty>}
      {!isWhole && found.length > SHOWN && (
        <button type="button" onClick={() => setWhole(true)}>
          Show all {found.length} {name}
        </button>
      )}
    </div>
  );
}
