// The pages of this feature.

import data from "./data.js";
import leases from "./leases.js";
import locks from "./locks.js";

export default [data, locks, leases];
