//! `--images-from`: takes the images of another namespace instead of building them. No layer passes through the client.

use copepod_api::validation::names;
use copepod_project::{
    checkout::ProjectCheckout,
    plan::{
        DeployIntent,
        promotion::{self, PromotedImage},
    },
};

use super::upload::{ImageCopies, ImageUpload, ONE_COPY_WARNING};
use crate::{connection::Client, deploy::gather, error::CliResult, output::with_progress};

pub fn parse_source(text: &str) -> Result<String, String> {
    names::dns_label(text).map(|()| text.to_owned()).map_err(|why| format!("not the name of a namespace: {why}"))
}

/// Chooses the images for the intent, and obtains consent for their hazards. It changes nothing.
pub async fn choose(client: &Client, intent: &mut DeployIntent, checkout: &ProjectCheckout, source: &str) -> CliResult {
    intent.begin_promotion();
    let promotion = gather::decide(client, |facts| promotion::decide(intent, checkout, source, facts)).await?;

    let hazards = promotion.hazards.clone();
    intent.promote(promotion);

    // A missing role also hides the build arguments, and accepting that hazard would not help.
    if !hazards.is_empty()
        && let Err(error) = check(client, intent).await
        && error.is_forbidden()
    {
        return Err(error);
    }
    client.obtain_consent(hazards).await
}

/// Fails if the server would refuse `link`. Returns a line for each image.
pub async fn check(client: &Client, intent: &DeployIntent) -> CliResult<Vec<String>> {
    let Some(promotion) = &intent.promotion else { return Ok(Vec::new()) };
    let source = &promotion.origin.namespace;

    let mut lines = Vec::new();
    for PromotedImage { image, manifest, pin, .. } in &promotion.images {
        ImageUpload::of(client, &intent.namespace, pin)?.check_link(pin, manifest, source).await?;
        lines.push(format!("{image}@{manifest} would be promoted from release {} in {source}", promotion.number));
    }
    Ok(lines)
}

/// Gives the namespace the chosen images as pins, and waits for their second copies. No tag moves, because the release
/// does that.
pub async fn link(client: &Client, intent: &mut DeployIntent) -> CliResult {
    let Some(promotion) = &mut intent.promotion else { return Ok(()) };
    let (source, number) = (&promotion.origin.namespace, promotion.number);

    for PromotedImage { image, manifest, pin, .. } in &promotion.images {
        let upload = ImageUpload::of(client, &intent.namespace, pin)?;
        let work = async {
            let committed = upload.link(pin, manifest, &promotion.origin).await?;
            CliResult::Ok(upload.keepers_of(manifest, committed.size, &committed).await)
        };
        let doing = || format!("waiting for the nodes to store {image}");
        let ImageCopies { nodes, has_timed_out } = with_progress(doing, work).await?;

        if has_timed_out {
            eprintln!("{ONE_COPY_WARNING}");
        }
        let stored = if nodes.is_empty() { String::new() } else { format!(", stored on {}", nodes.join(", ")) };
        println!("{image}@{manifest} promoted from release {number} in {source}{stored}");
    }

    promotion.is_linked = true;
    Ok(())
}
