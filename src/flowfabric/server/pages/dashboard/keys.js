// Arrow keys in tables: up and down go to the same control of the next row.

const CONTROLS = "a[href], button, input";
const STEPS = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" };

export function moveInTable(event) {
  const step = STEPS[event.key];
  const cell = event.target.closest("tbody td");
  if (!step || !cell || event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
  let row = cell.parentNode[step];
  while (row && !row.querySelector(CONTROLS)) row = row[step];
  if (!row) return;
  event.preventDefault();
  const place = [...cell.querySelectorAll(CONTROLS)].indexOf(event.target);
  (row.cells[cell.cellIndex]?.querySelectorAll(CONTROLS)[place] ?? row.querySelector(CONTROLS)).focus();
}
