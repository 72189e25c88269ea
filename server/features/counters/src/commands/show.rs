//! `calamus counter get`, `list` and `export`.

use std::io::{self, Write};

use calamus_client::{Counter, Counters, Position};
use calamus_commands::args::ReadArgs;
use calamus_commands::bytes::escape;
use calamus_commands::common::{print, stdout_failed, unless_gone};
use calamus_commands::data::DataArgs;
use calamus_host::failure::{Exit, Failure};
use calamus_host::feature::Outcome;
use calamus_proto::v1::Consistency;
use clap::Args;
use serde_json::json;

use super::{Pages, file, no_counters};

#[derive(Args)]
pub struct GetArgs {
    /// The collection.
    collection: String,
    /// The counter.
    name: String,
    /// Print what each site contributes, instead of the sum.
    #[arg(long)]
    by_site: bool,
    #[command(flatten)]
    reader: Reader,
}

#[derive(Args)]
pub struct ListArgs {
    /// The collection. Without it, the collections are listed.
    #[arg(required_if_eq("local", "true"))]
    collection: Option<String>,
    /// Only counters whose names begin with this.
    #[arg(long, requires = "collection", allow_hyphen_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    reader: Reader,
}

#[derive(Args)]
pub struct ExportArgs {
    /// The collection.
    collection: String,
    /// Only counters whose names begin with this.
    #[arg(long, allow_hyphen_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    reader: Reader,
}

#[derive(Args)]
struct Reader {
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    data: DataArgs,
}

impl Reader {
    async fn open(&self, collection: &str) -> Result<Counters, Failure> {
        let client = self.data.connect().await?;
        let counters = self.read.with_max_age(&client).counters(collection);
        let read = self.read.read_as();
        if read.consistency != Consistency::Local {
            return Ok(counters);
        }
        Ok(counters.local(Some(Position {
            timeline: read.at_least.timeline,
            ..Position::after_txn(read.at_least.txn_id)
        })))
    }

    /// Prints a line for each counter, and returns whether there was any.
    async fn print_all(
        &self,
        collection: &str,
        prefix: Option<String>,
        line: fn(&Counter) -> String,
    ) -> Result<bool, Failure> {
        let mut pages = Pages::new(self.open(collection).await?, prefix);
        let failed = |error| self.data.read_failed("listing the counters", &error);
        let mut has_any = false;
        loop {
            let page = pages.next().await.map_err(failed)?;
            has_any |= !page.is_empty();
            let text: String = page.iter().map(line).collect();
            let written = io::stdout().write_all(text.as_bytes());
            if page.is_empty() || written.is_err() {
                unless_gone(written).map_err(|error| stdout_failed(&error))?;
                return Ok(has_any);
            }
        }
    }
}

fn text_line(name: &str, value: i128) -> String {
    format!("{}\t{value}\n", escape(name.as_bytes()))
}

pub async fn get(args: GetArgs) -> Outcome {
    let data = &args.reader.data;
    let counters = args.reader.open(&args.collection).await?;
    let found = counters.get(&args.name).await;
    let counter = found.map_err(|error| data.read_failed("counter get", &error))?;
    if data.json() {
        return print(file::line(&counter), Exit::Done);
    }
    if !args.by_site {
        return print(format!("{}\n", counter.value), Exit::Done);
    }
    let mut text = String::new();
    for cell in &counter.cells {
        text += &text_line(&cell.site, cell.total.saturating_sub(cell.reset_total));
    }
    print(text, Exit::Done)
}

pub async fn list(args: ListArgs) -> Outcome {
    let Some(collection) = &args.collection else {
        return list_collections(&args.reader).await;
    };
    let line = if args.reader.data.json() {
        file::line
    } else {
        |counter: &Counter| text_line(&counter.name, counter.value)
    };
    args.reader.print_all(collection, args.prefix, line).await?;
    Ok(Exit::Done)
}

async fn list_collections(Reader { read, data }: &Reader) -> Outcome {
    let client = read.with_max_age(&data.connect().await?);
    let listed = client.list_counter_collections().await;
    let names = listed.map_err(|error| data.read_failed("counter list", &error))?;
    if data.json() {
        return print(format!("{}\n", json!({ "collections": names })), Exit::Done);
    }
    let lines = names.iter().map(|name| escape(name.as_bytes()) + "\n");
    print(lines.collect::<String>(), Exit::Done)
}

pub async fn export(args: ExportArgs) -> Outcome {
    let collection = &args.collection;
    let printing = args.reader.print_all(collection, args.prefix, file::line);
    let has_any = printing.await?;
    if !has_any {
        return Err(no_counters("nothing was exported", collection));
    }
    Ok(Exit::Done)
}
