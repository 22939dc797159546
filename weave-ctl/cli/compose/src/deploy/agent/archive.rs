//! Exports an image without the layers that its next server has, and imports one.
//!
//! An engine only reads those layers of an archive that it lacks.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Stdio;

use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use weave_client::output::plain;
use weave_release::image::{Image, keep_tag};

use super::blobs::next_data;
use super::context::Agent;
use super::images::{existing, tag};
use super::process::{docker, run};
use crate::deploy::frames::{DATA_SIZE, Frame};
use crate::deploy::link::Link;
use crate::deploy::protocol::Report;
use crate::{Failure, Outcome, cannot_change};

const TAR_BLOCK: u64 = 512;

/// Entry of an archive's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    /// Paths in the archive, from the lowest layer.
    layers: Option<Vec<PathBuf>>,
}

/// Sends the archive of an image, without its `omitted` lowest layers.
pub(super) async fn save(
    agent: &Agent<'_>,
    image: &Image,
    omitted: usize,
    link: &mut Link,
) -> Outcome {
    let name = keep_tag(agent.project, &image.identity);
    tag(&image.id, &name).await?;

    // Only the end of the archive says which of its files are which layers.
    let directory = agent.store.temporary_directory()?;
    let path = directory.path().join("image.tar");
    let mut command = docker(["save", "--output"]);
    command.arg(&path).arg(&name);
    run(command).await?;

    let archive = File::open(&path).map_err(cannot_change(&path))?;
    let unreadable = |error| failure!("Cannot read the archive of {name}: {error}");
    let parts = parts_without_layers(&archive, omitted).map_err(unreadable)?;
    let (mut done, total) = (0, parts.iter().map(|part| part.end - part.start).sum());

    for part in parts {
        for start in part.clone().step_by(DATA_SIZE as usize) {
            let mut data = vec![0; DATA_SIZE.min(part.end - start) as usize];
            archive
                .read_exact_at(&mut data, start)
                .map_err(unreadable)?;

            done += data.len() as u64;
            agent.reporter.send(&Report::Bytes { done, total });
            if !link.send(Frame::Data(data)).await {
                bail!("The connection is lost.");
            }
        }
    }
    Ok(())
}

/// Returns the ranges of bytes that make up an archive without its `omitted` lowest layers.
fn parts_without_layers(
    mut source: impl Read + Seek,
    omitted: usize,
) -> io::Result<Vec<Range<u64>>> {
    let mut members = Vec::new();
    let mut layers = Vec::new();
    let mut start = 0;

    for entry in tar::Archive::new(&mut source).entries_with_seek()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        let end = entry.raw_file_position() + entry.size().next_multiple_of(TAR_BLOCK);

        if path == *"manifest.json" {
            let [manifest]: [Manifest; 1] = serde_json::from_reader(entry)?;
            layers = manifest.layers.unwrap_or_default();
        }
        members.push((path, start..end));
        start = end;
    }

    // An image can have the same layer twice.
    let (lower, upper) = layers.split_at(omitted.min(layers.len()));
    let omitted: BTreeSet<&PathBuf> = lower.iter().filter(|path| !upper.contains(path)).collect();

    let kept = members
        .into_iter()
        .filter(|(path, _)| !omitted.contains(path));
    let trailer = start..source.seek(io::SeekFrom::End(0))?;
    Ok(kept.map(|(_, range)| range).chain([trailer]).collect())
}

/// Imports the archive that follows, which has the image with this identity.
pub(super) async fn load(agent: &Agent<'_>, identity: &str, link: &mut Link) -> Outcome {
    let mut command = docker(["load", "--quiet"]);
    let spawned = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = spawned.map_err(Failure::error)?;

    // If Docker stops reading, its exit status tells.
    while let Some(part) = next_data(link).await?
        && let Some(archive) = child.stdin.as_mut()
        && archive.write_all(&part).await.is_ok()
    {}

    let output = child.wait_with_output().await.map_err(Failure::error)?;
    if !output.status.success() {
        bail!(
            "Docker cannot import an image. Check that its disk isn't full.\n> {}",
            plain(&output.stderr)
        );
    }

    // The containerd store accepts an archive with a layer missing that it only has in another compression.
    let name = keep_tag(agent.project, identity);
    if existing(&name).await?.identity != identity {
        run(docker(["rmi", &name])).await?;
        bail!("Docker has imported only a part of an image. Check that its disk isn't full.");
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_archive_keeps_exactly_the_layers_above_the_omitted_ones(layers in prop::collection::vec(0..5usize, 0..7), omitted in 0..8usize) {
            // Names of more than 100 bytes have a header of their own.
            let name = |layer: &usize| format!("{}{layer}", "a".repeat(layer * 40));
            let manifest = json!([{"Layers": Vec::from_iter(layers.iter().map(name))}]).to_string();

            let mut builder = tar::Builder::new(Vec::new());
            let files = BTreeSet::from_iter(&layers).into_iter().map(|layer| (name(layer), "x".repeat(layer * 256)));
            for (path, content) in files.chain([("manifest.json".to_owned(), manifest)]) {
                let mut header = tar::Header::new_gnu();
                header.set_size(content.len() as u64);
                builder.append_data(&mut header, path, content.as_bytes()).unwrap();
            }
            let whole = builder.into_inner().unwrap();

            let parts = parts_without_layers(io::Cursor::new(&whole), omitted).unwrap();
            let partial: Vec<u8> = parts.into_iter().flat_map(|part| whole[part.start as usize..part.end as usize].to_vec()).collect();
            let mut partial = tar::Archive::new(partial.as_slice());
            let found = partial.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().display().to_string());

            let expected = layers.iter().skip(omitted).map(name).chain(["manifest.json".to_owned()]);
            prop_assert_eq!(BTreeSet::from_iter(found), BTreeSet::from_iter(expected));
        }
    }
}
