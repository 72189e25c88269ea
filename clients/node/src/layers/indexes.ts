/** Secondary indexes on the fields of JSON documents. */

import type { ReadOptions } from "../api/reads.js";
import { toText, treeName } from "../model/bytes.js";
import type { CallOptions } from "../model/options.js";
import type { Paged } from "../model/paged.js";
import {
  documentsOf,
  type IndexPage,
  type IndexQuery,
  toIndexPage,
  toIndexQuery,
} from "../model/queries.js";
import type { Entry } from "../model/results.js";
import type * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import { type CreateIndexOptions, IndexHandle, type ListedIndex, toIndexStatus } from "./build.js";
import type { LayerCalls } from "./calls.js";

export interface IndexField {
  /** Names with dots between them, such as `address.city`. An array counts with each element. */
  path: string;
  descending?: boolean;
}

export interface IndexDefinition {
  /** 1 to 8 fields, by which the documents are sorted. A string is the path of an ascending one. */
  fields: readonly (string | IndexField)[];
  /** A second document with the same values fails with `duplicate`, unless one of them is null. */
  unique?: boolean;
  /** Leaves out values that are not JSON objects. Otherwise their put fails with `bad_document`. */
  skipOtherValues?: boolean;
}

export interface IndexInfo extends ListedIndex {
  readonly definition: {
    fields: Required<IndexField>[];
    unique: boolean;
    skipOtherValues: boolean;
  };
}

/** A secondary index of a tree. `Client.index` returns it. */
export class Index extends IndexHandle {
  /**
   * Creates the index, which is then built in the background. Repeating the call changes nothing,
   * but starts a failed build again. Fails with `bad_definition`, `index_exists` or `upgrade_needed`.
   */
  async create(definition: IndexDefinition, options: CreateIndexOptions = {}): Promise<IndexInfo> {
    const { tree, name } = this;
    const { fields = [], unique = false, skipOtherValues = false } = definition;
    const request = {
      definition: { tree, name, fields: fields.map(toField), unique, skipOtherValues },
      upgradeFormat: options.upgradeFormat === true,
    };
    return toIndexInfo(await this.calls.repeatable(rpc.createIndex, request, options));
  }

  /** Drops the index, and returns whether it existed. The documents stay. */
  async drop(options: CallOptions = {}): Promise<boolean> {
    const { tree, name } = this;
    const { dropped } = await this.calls.once(rpc.dropIndex, { tree, name }, options);
    return dropped;
  }

  /** Reads the matching documents. Fails with `no_such_index`, `index_not_ready` or `bad_query`. */
  query(query: IndexQuery = {}, options: ReadOptions = {}): Paged<Entry> {
    return documentsOf(query, (part) => this.queryPage(part, options));
  }

  /** Reads one page of up to 1,000 documents. Pass its `nextPage` as `page` to continue. */
  async queryPage(query: IndexQuery = {}, options: ReadOptions = {}): Promise<IndexPage> {
    const request = { query: toIndexQuery(this.tree, this.name, query) };
    const { page } = await this.calls.read(rpc.queryIndex, request, options);
    return toIndexPage(page);
  }

  protected override list(options: ReadOptions): Promise<IndexInfo[]> {
    return listIndexes(this.calls, this.tree, options);
  }
}

export async function listIndexes(calls: LayerCalls, tree: string, options: ReadOptions) {
  const listed = await calls.read(rpc.listIndexes, { tree: treeName(tree) }, options);
  // An index that was listed as ready must be ready for the next query too.
  calls.cluster.noteTxn(listed.readPoint);
  return listed.indexes.map(toIndexInfo);
}

function toField(field: string | IndexField): pb.IndexField {
  if (typeof field === "string") return { path: field, descending: false };
  return { path: toText("a field's path", field.path), descending: field.descending ?? false };
}

function toIndexInfo({ definition, status }: pb.Index): IndexInfo {
  const {
    tree = "",
    name = "",
    fields = [],
    unique = false,
    skipOtherValues = false,
  } = definition ?? {};
  return {
    tree,
    name,
    definition: { fields, unique, skipOtherValues },
    status: toIndexStatus(status),
  };
}
