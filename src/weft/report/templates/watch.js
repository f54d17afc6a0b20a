// Change nodes in place, so that the browser keeps the scroll position, the focus and the open tables.
function update(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeName !== fresh.nodeName || !node.attributes) return node.replaceWith(fresh);
  for (const name of node.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) node.setAttribute(name, value);
  const children = [...fresh.childNodes];
  children.forEach((child, index) => {
    const old = node.childNodes[index];
    if (old && (!old.id || old.id === child.id)) update(old, child);
    else node.insertBefore(child, old);
  });
  while (node.childNodes.length > children.length) node.lastChild.remove();
}

let etag = "";
async function poll() {
  if (!document.hidden) {
    const notice = document.getElementById("stale");
    try {
      const response = await fetch(location.pathname, { headers: { "If-None-Match": etag } });
      if (response.ok) {
        const page = new DOMParser().parseFromString(await response.text(), "text/html");
        for (const part of ["title", "header", "main", "footer"]) {
          update(document.querySelector(part), page.querySelector(part));
        }
        etag = response.headers.get("ETag");
      }
      notice.hidden = response.status < 400;
    } catch {
      notice.hidden = false;
    }
  }
  setTimeout(poll, 1000);
}
poll();
