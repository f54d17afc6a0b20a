// The search treats a leading hyphen as "without" and rejects two, so a query such as --workers would find nothing.
document.querySelector(".md-search__input").addEventListener("input", ({ target }) => {
  const query = target.value.replace(/(^|\s)-+(?=\w)/g, "$1");
  if (query !== target.value) {
    target.value = query;
  }
});
