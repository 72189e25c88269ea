//! Sustained samples over many series, singly and in batches.
//!
//! Calamus runs without a pause, because it would use one to catch up on folding. InfluxDB runs half
//! of its time before that and half after it, so that a steady drift of the machine cancels out. In
//! between it is frozen, so it cannot catch up either.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use calamus_client::{Client, Selection, SeriesCollection, SeriesCollectionInfo};
use calamus_harness::Wait;
use calamus_proto::v1::AppendSamplesResponse;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Response, Status};
use tonic_prost::ProstCodec;

use super::influx::Influx;
use super::load::{ENDLESS, Load, Work};
use super::options::{LayersArgs, Rival};
use super::sensors::Sensors;
use crate::calamus::Calamus;
use crate::cases::Case;
use crate::report::{Combine, Figures, Ratios, Table};

const COLLECTION: &str = "weather";
const TENTHS: u32 = 10;
const BATCH_SAMPLES: u64 = 5000;
const FOLD_LIMIT: Duration = Duration::from_secs(600);

pub async fn singly(args: &LayersArgs, calamus: &Calamus, _: &Path) -> Result<()> {
    let work = Arc::new(Singly {
        collection: calamus.client.series(COLLECTION),
        sensors: Sensors::new(args)?,
    });
    let mut ours = Run::new("calamus", args.singly_seconds, 1);
    ours.measure(Load::start(&work, args.in_flight, ENDLESS), TENTHS)
        .await?;
    verify(&calamus.client, &work.sensors, ours.samples()).await?;
    print([ours]);
    Ok(())
}

pub async fn batches(args: &LayersArgs, calamus: &Calamus, dir: &Path) -> Result<()> {
    let sensors = Arc::new(Sensors::new(args)?);
    if !args.vs.contains(&Rival::Influx) {
        print([batches_on_calamus(args, calamus, &sensors).await?]);
        return Ok(());
    }
    let work = Arc::new(Batches {
        system: Influx::start(dir).await?,
        sensors: Arc::clone(&sensors),
    });
    let influx = &work.system;
    let load_from = |first| Load::start(&work, args.batch_clients, first..ENDLESS.end);
    let mut rival = Run::new("influx", args.batches_seconds, BATCH_SAMPLES);
    rival.measure(load_from(0), TENTHS / 2).await?;
    influx.node.freeze().await?;
    let ours = batches_on_calamus(args, calamus, &sensors).await?;
    influx.node.thaw()?;
    rival.measure(load_from(rival.calls), TENTHS / 2).await?;

    let read = async |id| {
        let select = format!("SELECT value FROM temperature WHERE sensor = '{id}'");
        influx.query(&select).await
    };
    sensors.verify(rival.samples(), read).await?;
    print([ours, rival]);
    Ok(())
}

fn print<const N: usize>(runs: [Run; N]) {
    let title = format!("samples a second over {:?}", runs[0].tenth * TENTHS);
    let mut table = Table::new(title, Ratios::FirstToOthers);
    for run in runs {
        table.add(run.system, run.figures);
    }
    table.print();
}

async fn batches_on_calamus(
    args: &LayersArgs,
    calamus: &Calamus,
    sensors: &Arc<Sensors>,
) -> Result<Run> {
    let work = Arc::new(Batches {
        system: calamus.client.clone(),
        sensors: Arc::clone(sensors),
    });
    let mut ours = Run::new("calamus", args.batches_seconds, BATCH_SAMPLES);
    ours.measure(Load::start(&work, args.batch_clients, ENDLESS), TENTHS)
        .await?;
    verify(&calamus.client, sensors, ours.samples()).await?;
    Ok(ours)
}

/// What one system has taken so far.
struct Run {
    system: &'static str,
    tenth: Duration,
    samples_a_call: u64,
    calls: u64,
    figures: Figures,
}

impl Run {
    fn new(system: &'static str, seconds: u64, samples_a_call: u64) -> Run {
        Run {
            system,
            tenth: Duration::from_secs(seconds) / TENTHS,
            samples_a_call,
            calls: 0,
            figures: Figures::default(),
        }
    }

    /// Each tenth is a round, and the load does not pause between them.
    async fn measure(&mut self, mut load: Load, tenths: u32) -> Result<()> {
        let mut case = Case::new("samples a second", tenths.into());
        case.add(self.system, ());
        let mut table = case
            .measure(async |(), _| {
                let rate = load.rate_for(self.tenth).await? * self.samples_a_call as f64;
                let mut figures = Figures::default();
                figures.add_as(Combine::Mean, "mean", rate);
                figures.add_as(Combine::Least, "slowest tenth", rate);
                Ok(figures)
            })
            .await?;
        self.figures.append(table.columns.remove(0).figures);
        self.calls += load.stop().await?;
        Ok(())
    }

    fn samples(&self) -> u64 {
        self.calls * self.samples_a_call
    }
}

/// Waits until the cluster's only collection is folded. It must then have all `sent` samples.
pub async fn await_folding(client: &Client, sent: u64) -> Result<SeriesCollectionInfo> {
    let describe = async || {
        let mut collections = client.list_series_collections().await?;
        collections.pop().context("the collection is missing")
    };
    let began = Instant::now();
    let mut info = describe().await?;
    let backlog = info.unfolded_samples;
    let wait = Wait::until("all samples are folded")
        .at_most(FOLD_LIMIT)
        .every_ms(100);
    while info.unfolded_samples > 0 {
        wait.pause().await?;
        info = describe().await?;
    }
    println!(
        "{sent} samples in {} series; the last {backlog} were folded {:.1?} after the load",
        info.series,
        began.elapsed()
    );
    let stored = info.folded_samples;
    ensure!(stored == sent, "{stored} samples are stored, not {sent}");
    Ok(info)
}

async fn verify(client: &Client, sensors: &Sensors, sent: u64) -> Result<()> {
    await_folding(client, sent).await?;
    let read = async |id: u64| {
        let selection = Selection::all().equal("sensor", id.to_string());
        let found = client.series(COLLECTION).query(selection).await?;
        Ok(found
            .into_iter()
            .flat_map(|series| series.samples)
            .collect())
    };
    sensors.verify(sent, read).await
}

struct Singly {
    collection: SeriesCollection,
    sensors: Sensors,
}

impl Work for Singly {
    async fn call(&self, _: usize, number: u64) -> Result<()> {
        let series = self.sensors.series(number);
        self.collection.append_part(vec![series]).await?;
        Ok(())
    }
}

struct Batches<S> {
    system: S,
    sensors: Arc<Sensors>,
}

fn samples_of(batch: u64) -> Range<u64> {
    batch * BATCH_SAMPLES..(batch + 1) * BATCH_SAMPLES
}

impl Work for Batches<Influx> {
    async fn call(&self, _: usize, batch: u64) -> Result<()> {
        let lines = self.sensors.lines(samples_of(batch));
        self.system.write(&lines).await
    }
}

/// An `AppendSamplesRequest` whose series are encoded already.
#[derive(Clone, prost::Message)]
struct EncodedAppend {
    #[prost(string, tag = "1")]
    collection: String,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    series: Vec<Bytes>,
}

impl Work for Batches<Client> {
    async fn call(&self, _: usize, batch: u64) -> Result<()> {
        let request = EncodedAppend {
            collection: COLLECTION.to_owned(),
            series: self.sensors.encoded_series(samples_of(batch)),
        };
        self.system.call_idempotent(request, append).await?;
        Ok(())
    }
}

async fn append(
    channel: tonic::transport::Channel,
    request: tonic::Request<EncodedAppend>,
) -> Result<Response<AppendSamplesResponse>, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = PathAndQuery::from_static("/calamus.v1.TimeSeries/Append");
    grpc.unary(request, path, ProstCodec::default()).await
}
