//! `calamus text search`

use calamus_client::{TextMatch, TextQuery};
use calamus_commands::args::ReadArgs;
use calamus_commands::bytes::{entry_json, escape};
use calamus_commands::common::print;
use calamus_commands::data::DataArgs;
use calamus_host::failure::Exit;
use calamus_host::feature::Outcome;
use calamus_indexing::commands::print_warnings;
use clap::Args;

#[derive(Args)]
#[command(
    allow_negative_numbers = true,
    after_help = "Example: calamus text search cities names '\"sao paulo\" OR name:osl*'"
)]
pub struct SearchArgs {
    /// The tree.
    tree: String,
    /// The index.
    name: String,
    /// Words, which must all occur; AND, OR, NOT and parentheses; `"a phrase"`; `prefi*`; `field:word`.
    /// A text that breaks this syntax is taken as plain words. Put `--` before one that begins with a minus.
    #[arg(required = true)]
    query: Vec<String>,
    /// Take the query as plain words, also if it has something that looks like an operator.
    #[arg(long)]
    plain: bool,
    /// Print at most this many matches, up to 1,000.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Skip so many better matches, up to 10,000.
    #[arg(long, default_value_t = 0)]
    offset: u32,
    /// Print keys only.
    #[arg(long)]
    keys: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub async fn run(args: SearchArgs) -> Outcome {
    let client = args.data.connect().await?;
    let index = args.read.tree(&client, &args.tree).text_index(&args.name);
    let text = args.query.join(" ");
    let query = if args.plain {
        TextQuery::plain(text)
    } else {
        TextQuery::new(text)
    };
    let mut query = query.limit(args.limit).offset(args.offset);
    if args.keys {
        query = query.keys_only();
    }
    let answer = index.search(query).await;
    let page = answer.map_err(|error| args.data.read_failed("the search", &error))?;
    let lines = page
        .matches
        .iter()
        .map(|found| args.line(found, page.total));
    print(lines.collect::<String>(), Exit::Done)?;
    // A list of keys is for a script, which passes on what was typed. If that was found, all is well.
    if !args.keys || page.total == 0 {
        print_warnings(&page.warnings);
    }

    if args.data.json() {
        return Ok(Exit::Done);
    }
    let passed = u64::from(args.offset) + page.matches.len() as u64;
    if page.total == 0 {
        // The status has looked at more documents than the search.
        if page.warnings.is_empty()
            && let Ok(Some(status)) = index.status().await
        {
            print_warnings(&status.warnings);
        }
        eprintln!("calamus: no document matches");
    } else if passed < page.total {
        eprintln!(
            "calamus: {} documents match; --offset {passed} prints the next",
            page.total
        );
    }
    Ok(Exit::Done)
}

impl SearchArgs {
    fn line(&self, found: &TextMatch, total: u64) -> String {
        let TextMatch { entry, score, .. } = found;
        if self.data.json() {
            let mut document = entry_json(entry, self.keys, false);
            document["score"] = serde_json::json!(score);
            document["total"] = total.into();
            format!("{document}\n")
        } else if self.keys {
            format!("{}\n", escape(&entry.key))
        } else {
            format!(
                "{score:.2}\t{}\t{}\n",
                escape(&entry.key),
                escape(&entry.value)
            )
        }
    }
}
