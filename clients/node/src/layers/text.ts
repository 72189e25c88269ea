/** Full-text indexes. */

import type { ReadOptions } from "../api/reads.js";
import { toText, treeName } from "../model/bytes.js";
import type { CallOptions } from "../model/options.js";
import {
  type SearchOptions,
  type TextMatches,
  toTextMatches,
  toTextQuery,
} from "../model/queries.js";
import type * as pb from "../proto.js";
import { rpc } from "../transport/methods.js";
import {
  type CreateIndexOptions,
  IndexHandle,
  type IndexStatus,
  type ListedIndex,
  toIndexStatus,
} from "./build.js";
import type { LayerCalls } from "./calls.js";

export interface TextDefinition {
  /** Up to 8 paths in JSON documents. Without any, each value is a plain UTF-8 text. */
  fields?: readonly string[];
  /** The language whose stemmer reduces the words, such as `english`. Empty for none. */
  language?: string;
  /** Leaves out values of another form. Otherwise their put fails with `bad_document`. */
  skipOtherValues?: boolean;
}

export interface TextIndexInfo extends ListedIndex {
  readonly definition: Required<TextDefinition>;
  /** The changed documents that are not yet folded into the postings. Searches include them. */
  readonly unfolded: number;
  /** The version of the rules by which it finds words. Its status warns if a better one exists. */
  readonly analysis?: number;
}

/** A text index of a tree. `Client.textIndex` returns it. */
export class TextIndex extends IndexHandle {
  /** As `Index.create`. */
  async create(
    definition: TextDefinition = {},
    options: CreateIndexOptions = {},
  ): Promise<TextIndexInfo> {
    const { tree, name } = this;
    const { fields = [], language = "", skipOtherValues = false } = definition;
    const paths = fields.map((path) => toText("a field's path", path));
    const request = {
      definition: { tree, name, fields: paths, language, skipOtherValues },
      upgradeFormat: options.upgradeFormat === true,
    };
    return toTextIndexInfo(await this.calls.repeatable(rpc.createTextIndex, request, options));
  }

  /**
   * Builds the index again in the background, with the newest analysis. The old one answers until
   * the new one is ready, and stays if that fails. Fails with `no_such_index` or `upgrade_needed`.
   */
  async rebuild(options: CallOptions = {}): Promise<TextIndexInfo> {
    const request = { tree: this.tree, name: this.name };
    return toTextIndexInfo(await this.calls.repeatable(rpc.rebuildTextIndex, request, options));
  }

  /** As `waitUntilReady`, but also waits for a rebuild, and throws its failure. */
  waitUntilRebuilt(options: CallOptions = {}): Promise<IndexStatus> {
    return this.waitFor((index) => index.rebuild ?? index.status, options);
  }

  /** Drops the index, and returns whether it existed. The documents stay. */
  async drop(options: CallOptions = {}): Promise<boolean> {
    const { tree, name } = this;
    const { dropped } = await this.calls.once(rpc.dropTextIndex, { tree, name }, options);
    return dropped;
  }

  /**
   * Finds the best matches. A query has words, which must all occur; `AND`, `OR`, `NOT` and
   * parentheses; `"a phrase"`; `prefi*`; and `field:word`. A text that breaks this syntax is taken as
   * plain words. It fails as `Index.query` does.
   */
  async search(query: string, options: SearchOptions & ReadOptions = {}): Promise<TextMatches> {
    const request = { query: toTextQuery(this.tree, this.name, query, options) };
    const { found } = await this.calls.read(rpc.searchText, request, options);
    return toTextMatches(found);
  }

  protected override list(options: ReadOptions): Promise<TextIndexInfo[]> {
    return listTextIndexes(this.calls, this.tree, options);
  }
}

export async function listTextIndexes(calls: LayerCalls, tree: string, options: ReadOptions) {
  const listed = await calls.read(rpc.listTextIndexes, { tree: treeName(tree) }, options);
  // An index that was listed as ready must be ready for the next search too.
  calls.cluster.noteTxn(listed.readPoint);
  return listed.indexes.map(toTextIndexInfo);
}

function toTextIndexInfo({
  definition,
  status,
  unfolded,
  analysis,
  rebuild,
}: pb.TextIndex): TextIndexInfo {
  const {
    tree = "",
    name = "",
    fields = [],
    language = "",
    skipOtherValues = false,
  } = definition ?? {};
  return {
    tree,
    name,
    definition: { fields, language, skipOtherValues },
    status: toIndexStatus(status),
    unfolded: Number(unfolded),
    analysis: analysis || 1,
    rebuild: rebuild && toIndexStatus(rebuild),
  };
}
