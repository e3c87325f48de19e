// Replaces the ranking of mdBook's search, which favors very short sections and treats all pages alike.
// This ranks the same index with BM25, and puts the manual before history, internals and generated pages.
"use strict";

(() => {
  const FIELD_WEIGHTS = { title: 3, breadcrumbs: 1, body: 1 };
  const SATURATION = 2;
  const LENGTH_NORMALIZATION = 0.65;
  // For a section that has the query literally, such as `--max-memory` or `cluster add`.
  const PHRASE_WEIGHTS = { title: 1.8, body: 1.25 };
  const PAGE_WEIGHTS = [
    [/^(docs\/internals|benches|fuzz|clients\/tests|protocol\/vectors)\//, 0.4],
    [/^CHANGELOG|upgrading-older-releases/, 0.5],
    [/^docs\/README|^protocol\//, 0.6],
    [/^docs\/reference\/(commands|http)\//, 0.75],
  ];

  // The list of all flags has some words of almost any query, so it has its full weight only in a search for a flag.
  const FLAG_LIST = { url: "docs/reference/settings.html#server-flags", weight: 0.6 };

  function sectionWeight(query, ref) {
    const url = window.search.doc_urls[ref];
    if (url === FLAG_LIST.url && !query.includes("--")) return FLAG_LIST.weight;
    return PAGE_WEIGHTS.find(([pattern]) => pattern.test(url))?.[1] ?? 1;
  }

  function phraseWeight(query, section) {
    const hasPhrase = ([field]) => section[field].toLowerCase().replace(/\s+/g, " ").includes(query.toLowerCase());
    return Object.entries(PHRASE_WEIGHTS).find(hasPhrase)?.[1] ?? 1;
  }

  // Returns how often each section has the term, weighted by field and adjusted for the length of the body.
  function frequencies(index, term, averageLength) {
    const found = new Map();
    // The reader may still be typing a word that no page has.
    const isComplete = index.index.body.getDocFreq(term) > 0;
    for (const [field, fieldWeight] of Object.entries(FIELD_WEIGHTS)) {
      for (const word of isComplete ? [term] : index.index[field].expandToken(term)) {
        for (const [ref, { tf }] of Object.entries(index.index[field].getDocs(word))) {
          const length = field === "body" ? index.documentStore.getFieldLength(ref, field) / averageLength : 1;
          // The index stores the square root of the count.
          const count = tf * tf * fieldWeight;
          found.set(ref, (found.get(ref) ?? 0) + count / (1 + LENGTH_NORMALIZATION * (length - 1)));
        }
      }
    }
    return found;
  }

  elasticlunr.Index.prototype.search = function (query) {
    const store = this.documentStore;
    const averageLength = Object.values(store.docInfo).reduce((sum, { body }) => sum + body, 0) / store.length;
    const scores = new Map();
    for (const term of new Set(this.pipeline.run(elasticlunr.tokenizer(query)).filter(Boolean))) {
      const found = frequencies(this, term, averageLength);
      const rarity = Math.log(1 + (store.length - found.size + 0.5) / (found.size + 0.5));
      for (const [ref, frequency] of found) {
        scores.set(ref, (scores.get(ref) ?? 0) + (rarity * frequency) / (frequency + SATURATION));
      }
    }
    return [...scores]
      .map(([ref, score]) => {
        const doc = store.getDoc(ref);
        return { ref, doc, score: score * sectionWeight(query, ref) * phraseWeight(query, doc) };
      })
      .sort((first, second) => second.score - first.score);
  };

  // mdBook highlights every word that starts like a word of the query, so it must not see stop words such as "a".
  const { get, set } = Object.getOwnPropertyDescriptor(HTMLInputElement.prototype, "value");
  Object.defineProperty(document.getElementById("mdbook-searchbar"), "value", {
    set,
    get() {
      const words = get.call(this).split(/\s+/);
      return words.filter((word) => elasticlunr.stopWordFilter(word.toLowerCase())).join(" ") || get.call(this);
    },
  });
})();
