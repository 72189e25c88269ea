// The database that the page shows. The console of a named one is at /databases/NAME/.

/** Its name, or undefined for the database `default`. */
export const DATABASE = /^\/databases\/([^/]+)\//.exec(location.pathname)?.[1];

/**
 * The path of a database's console. The paths of its calls begin with it too.
 * @param {string | undefined} name
 */
export const homeOf = (name) => (name ? `/databases/${encodeURIComponent(name)}/` : "/");
