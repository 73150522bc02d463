// Deep links. The route is in the URL's fragment, such as `#/queues/mails?tab=dead`.

import { queryString } from "./api.js";
import { useEffect, useState } from "./preact.js";

function current() {
  const [location, query] = window.location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const [section, name] = location.split(/\/(.*)/s);
  const parameters = Object.fromEntries(new URLSearchParams(query));
  return { section: section || "overview", name: name && decode(name), parameters };
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // A hand-typed link may contain a bare percent sign.
  }
}

export function link(section, name, parameters) {
  return `#/${section}${name ? `/${encodeURIComponent(name)}` : ""}${queryString(parameters)}`;
}

/** Changes the current route's parameters without a new history entry. Null removes one. */
export function setParameters(changes) {
  const { section, name, parameters } = current();
  window.location.replace(link(section, name, { ...parameters, ...changes }));
}

export function useRoute() {
  const [route, setRoute] = useState(current);
  useEffect(() => {
    const update = () => setRoute(current());
    window.addEventListener("hashchange", update);
    update();
    return () => window.removeEventListener("hashchange", update);
  }, []);
  return route;
}
