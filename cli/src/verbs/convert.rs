//! `copepod convert`: prints the manifests that files stand for. It needs no cluster.

use clap::Args;
use copepod_api::decode;

use super::manifests::{self, sources::ManifestSources};
use crate::error::CliResult;

#[derive(Args)]
pub struct ConvertArgs {
    #[command(flatten)]
    sources: ManifestSources,
}

pub async fn run(convert: ConvertArgs) -> CliResult {
    let objects = manifests::read_objects(&convert.sources).await?;
    print!("{}", objects.iter().map(decode::to_yaml).collect::<Vec<_>>().join("---\n"));
    Ok(())
}
