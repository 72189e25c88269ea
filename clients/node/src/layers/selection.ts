/** Which series and times a query or a delete concerns. */

import { checkFields, EMPTY, entriesOf, toBytes, toText } from "../model/bytes.js";
import { type PageRequest, pageLimit } from "../model/paged.js";
import { toTime } from "../model/samples.js";
import * as pb from "../proto.js";

/** A string must equal the label. A regular expression must match all of it. */
export type LabelCondition =
  string | { not: string } | { matches: string } | { notMatches: string };

/** `{}` selects all series at all times. */
export interface Selection {
  /** All conditions must hold. A missing label counts as empty. */
  labels?: Readonly<Record<string, LabelCondition | readonly LabelCondition[]>>;
  /** Included. A rollup is selected by its own start. */
  startMs?: number;
  /** Excluded. */
  endMs?: number;
}

/** Its `limit` counts samples, rollups or sets of labels. */
export interface SeriesQuery extends Selection, PageRequest {
  /** The default is `samples`. `labels` lists the matching series, whatever their times. */
  resolution?: "samples" | "hours" | "days" | "labels";
}

const SELECTION_FIELDS = ["labels", "startMs", "endMs"];

const OPERATORS = new Map([
  ["not", pb.LabelMatcher_Operator.OPERATOR_NOT_EQUAL],
  ["matches", pb.LabelMatcher_Operator.OPERATOR_MATCHES],
  ["notMatches", pb.LabelMatcher_Operator.OPERATOR_NOT_MATCHES],
]);

const RESOLUTIONS = new Map([
  ["samples", pb.QuerySeriesRequest_Resolution.RESOLUTION_SAMPLES],
  ["hours", pb.QuerySeriesRequest_Resolution.RESOLUTION_HOURS],
  ["days", pb.QuerySeriesRequest_Resolution.RESOLUTION_DAYS],
  ["labels", pb.QuerySeriesRequest_Resolution.RESOLUTION_LABELS],
]);

/** The fields that ask for one page. */
export function toSeriesQuery(collection: string, query: SeriesQuery) {
  const resolution = RESOLUTIONS.get(query.resolution ?? "samples");
  if (resolution === undefined) {
    throw new TypeError(`resolution is "${query.resolution}"; pass samples, hours, days or labels`);
  }
  return {
    selection: toSelection(collection, query),
    resolution,
    limit: pageLimit(query.limit),
    page: toBytes(query.page ?? EMPTY),
  };
}

/** Also refuses a field without a value, because an unset variable would delete too much. */
export function selectionToDelete(collection: string, selection: Selection): pb.SeriesSelection {
  checkFields("the selection", selection, SELECTION_FIELDS);
  for (const [name, value] of Object.entries(selection)) {
    if (value === undefined) {
      throw new TypeError(`${name} of a selection to delete is undefined; omit it to select all`);
    }
  }
  return toSelection(collection, selection);
}

function toSelection(collection: string, { labels = {}, startMs, endMs }: Selection) {
  const matchers: pb.LabelMatcher[] = [];
  for (const [name, given] of entriesOf("labels", labels)) {
    const conditions = [given].flat();
    if (conditions.length === 0) throw badCondition(name);
    for (const condition of conditions) matchers.push(toMatcher(name, condition));
  }
  return {
    collection,
    matchers,
    startMs: startMs === undefined ? undefined : toTime("startMs", startMs),
    endMs: endMs === undefined ? undefined : toTime("endMs", endMs),
  };
}

function toMatcher(name: string, condition: LabelCondition): pb.LabelMatcher {
  if (typeof condition === "string") {
    return { name, operator: pb.LabelMatcher_Operator.OPERATOR_EQUAL, value: condition };
  }
  const fields = Object.entries(condition ?? {});
  const [field = "", value] = fields[0] ?? [];
  const operator = OPERATORS.get(field);
  if (operator === undefined || fields.length > 1) throw badCondition(name);
  return { name, operator, value: toText(`labels.${name}.${field}`, value) };
}

function badCondition(name: string): TypeError {
  const advice = "pass a string, { not }, { matches }, { notMatches }, or a list of them";
  return new TypeError(`labels.${name} is not a condition; ${advice}`);
}
