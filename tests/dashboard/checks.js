// The part of checks.py that runs in the page. Each function returns its findings.

window.checks = (() => {
  const scope = () => document.querySelector("dialog[open]") ?? document.body;
  const all = () => [...scope().querySelectorAll("*")];
  const hasText = (node) => [...node.childNodes].some((child) => child.nodeType === Node.TEXT_NODE && child.data.trim());
  const isControl = (node) => node.matches("a[href], button, input, select, textarea, summary") || node.handlers?.click;
  // A row of a table stands for its link. Arrow keys lead through the timeline and the options of the search.
  const isCovered = (node) => node.matches("tr:has(a[href]), .rows *, [role=option]");
  let unreached = new Set();
  let unmarked = [];

  addEventListener("focusin", ({ target }) => {
    const { outlineStyle, opacity } = getComputedStyle(target);
    const isMarked = target.matches("[role=combobox]") || (outlineStyle !== "none" && opacity !== "0");
    if (unreached.delete(target) && !isMarked) unmarked.push(target.outerHTML);
  });

  return {
    async axe(only) {
      const { violations } = await axe.run({ preload: false, resultTypes: ["violations"], ...(only && { runOnly: [only] }) });
      return violations.flatMap(({ id, nodes }) => nodes.map(({ html, failureSummary }) => `${id}: ${html} ${failureSummary}`));
    },

    /** Colours and sizes of text that are none of the shared ones. */
    unshared() {
      const root = [...document.styleSheets].flatMap((sheet) => [...sheet.cssRules]).find((rule) => rule.selectorText === ":root");
      const probe = document.body.appendChild(document.createElement("span"));
      const shared = new Set(["rgba(0, 0, 0, 0)"]);
      for (const name of root.style) {
        probe.style.color = probe.style.fontSize = `var(${name})`;
        shared.add(getComputedStyle(probe).color).add(getComputedStyle(probe).fontSize);
      }
      probe.remove();
      return all().filter((node) => hasText(node) && !node.matches("option") && node.checkVisibility()).flatMap((node) => {
        const { color, backgroundColor, fontSize } = getComputedStyle(node);
        return [color, backgroundColor, fontSize].filter((value) => !shared.has(value)).map((value) => `${value}: ${node.outerHTML}`);
      });
    },

    /** All texts and labels, except payloads, tracebacks and the fields of audited commands. */
    texts: () => all().filter((node) => !node.closest("[aria-hidden=true], pre, .audit .note, datalist, noscript")).flatMap((node) => [
      ...[...node.childNodes].map((child) => child.data), ...["title", "aria-label", "placeholder"].map((name) => node.getAttribute(name)),
    ]).filter(Boolean),

    isTooWide: () => [document.documentElement, scope()].some((node) => node.scrollWidth > node.clientWidth),

    /** Begin to note which controls get the focus; returns how many there are. */
    watchFocus() {
      unreached = new Set(all().filter((node) => isControl(node) && !isCovered(node) && node.checkVisibility() && node !== document.activeElement));
      unmarked = [];
      return unreached.size;
    },
    unreached: () => [...unreached].filter((node) => node.isConnected).map((node) => node.outerHTML),
    unmarked: () => unmarked,
  };
})();
