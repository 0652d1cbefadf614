//! Answers a leader's requests for this node's copies of the collections, which are tables of
//! documents. With SQLite, each cluster member that replicates a virtual host has such copies.
//!
//! Invariant: a request from a former leader does no harm. It can only write rows of committed
//! messages. A deletion names the collection's *generation*, an identifier that differs for a newer
//! collection of the same name.

use std::sync::Arc;

use menzil_documents::Error;
use menzil_model::text_of;
use menzil_node::cluster::state::Cluster;
use menzil_peers::{FRAME_BYTES_MAX, PeerStream, read_frame, write_frame};

use super::cluster_id;
use super::corrections::CorrectionRequest;
use super::message::{Address, Reply, Request};
use super::series::{SeriesReply, SeriesRequest};
use crate::Ingest;
use crate::series::budget;

pub(super) const SERVICE: &str = "collections";

pub(crate) fn serve(ingest: &Arc<Ingest>, cluster: &Cluster) {
    let ingest = Arc::downgrade(ingest);
    cluster.peers.serve(SERVICE, move |_, stream| {
        let ingest = ingest.upgrade();
        async move {
            if let Some(ingest) = ingest {
                answer_all(&ingest, stream).await;
            }
        }
    });
}

/// Answers the requests of one connection, until it fails or a request is malformed.
async fn answer_all(ingest: &Arc<Ingest>, mut stream: PeerStream) {
    while let Ok(frame) = read_frame(&mut stream, FRAME_BYTES_MAX).await {
        let ingest = Arc::clone(ingest);
        let task = tokio::task::spawn_blocking(move || {
            let (address, request) = Request::decode(&frame)?;
            let reply = answer(&ingest, ingest.node.cluster.as_ref()?, &address, request)
                .unwrap_or_else(|error| Reply::Refused(error.to_string()));
            Some(reply.encode())
        });
        let Ok(Some(reply)) = task.await else {
            return;
        };
        if write_frame(&mut stream, &reply).await.is_err() {
            return;
        }
    }
}

fn answer(
    ingest: &Ingest,
    cluster: &Cluster,
    address: &Address,
    request: Request,
) -> Result<Reply, Error> {
    // A member's backup also asks the leader for its corrections.
    let lists_corrections = matches!(&request, Request::Series(request)
        if matches!(**request, SeriesRequest::Corrections(CorrectionRequest::List)));
    if !lists_corrections {
        check_address(ingest, cluster, address).map_err(Error::Unavailable)?;
    }
    let vhost = text_of(address.vhost.as_bytes());
    let Some(copies) = ingest.store.copies(&vhost, &cluster_id(cluster)) else {
        // With PostgreSQL there are no copies, and only the check above matters.
        return Ok(Reply::States(Vec::new()));
    };
    Ok(match request {
        Request::List => Reply::States(copies.list()?),
        Request::Read(name, after) => Reply::Page(copies.read(&name, after)?),
        Request::ReadRow(name, id) => Reply::Page(copies.read_row(&name, id)?),
        Request::Compare(name, id, checksums) => {
            Reply::Page(copies.read_differing_row(&name, id, &checksums)?)
        }
        Request::Write(page) => Reply::States(vec![copies.write(&page)?]),
        Request::IsFetching => Reply::IsFetching(copies.is_fetching()),
        Request::Series(request) if matches!(*request, SeriesRequest::FileBytesMax) => {
            let bytes = budget::file_bytes_max(ingest, &address.vhost);
            Reply::Series(SeriesReply::FileBytesMax(bytes).into())
        }
        Request::Series(request) => {
            Reply::Series(super::series::handle_request(&ingest.node, &copies, &request)?.into())
        }
        Request::FinishFetch => {
            copies.finish_fetch()?;
            Reply::States(Vec::new())
        }
        Request::Remove(name, generation) => {
            copies.remove(&name, generation)?;
            Reply::States(Vec::new())
        }
    })
}

/// Checks that this node follows the addressed virtual host, and uses the same store as its leader.
/// The leader reports the error, so "it" in the text means this node.
fn check_address(ingest: &Ingest, cluster: &Cluster, address: &Address) -> Result<(), String> {
    let vhost = address.vhost.as_bytes();
    let location = ingest.store.location();
    if location != address.location {
        return Err(format!(
            "it stores collections in {location}, and the leader in {}: set the same ingest_url on \
             all nodes",
            address.location
        ));
    }
    if cluster.group_of(vhost).map(|group| group.0) != Some(address.group) {
        return Err("its catalog does not have the virtual host".to_owned());
    }
    match ingest.node.shards.get(vhost) {
        Some(shard) if !shard.commit_progress.has_ended() => {
            Err("it leads the virtual host".to_owned())
        }
        Some(_) | None => Ok(()),
    }
}
