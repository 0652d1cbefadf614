//! Named services that members offer each other, and the callbacks for joins and refusals. Each use
//! of a service opens its own connection. [`Peers::open`] and [`Peers::serve`] give both sides the
//! raw stream, while [`Peers::call`] and [`Peers::answer`] exchange one JSON request and reply.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::PeerStream;
use crate::admission::JoinRequest;
use crate::credentials::Peer;
use crate::frame::{FRAME_BYTES_MAX, read_frame, write_frame};
use crate::hello::Purpose;
use crate::link::Link;
use crate::peers::Peers;
use crate::proof::SharedSecret;
use crate::refusal::Refusal;
use crate::socket::with_timeout;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for opening a stream, including the wait behind other streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Service = Arc<dyn Fn(Arc<Link>, PeerStream) -> BoxFuture<()> + Send + Sync>;
/// Takes the caller's node ID and request, and returns the future that produces the encoded answer.
/// It fails at once if the request cannot be decoded.
type CallHandler =
    Arc<dyn Fn(u64, &[u8]) -> io::Result<BoxFuture<io::Result<Vec<u8>>>> + Send + Sync>;
type Admit = Arc<dyn Fn(JoinRequest) -> BoxFuture<Result<Vec<Peer>, String>> + Send + Sync>;
type CheckToken = Arc<dyn Fn(&str) -> Result<(), String> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Hooks {
    pub(crate) services: HashMap<&'static str, Service>,
    pub(crate) on_join: Option<Admit>,
    pub(crate) on_token: Option<CheckToken>,
    pub(crate) secret: Option<SharedSecret>,
    pub(crate) on_refused: Option<Box<dyn Fn(Refusal) + Send + Sync>>,
}

impl Peers {
    /// Opens a connection to a service of another node, on the caller's runtime.
    pub async fn open(&self, node_id: u64, service: &'static str) -> io::Result<PeerStream> {
        let link = self.link(node_id).ok_or_else(|| {
            let reason = format!("node {node_id} is not another member of this cluster");
            io::Error::new(io::ErrorKind::NotFound, reason)
        })?;
        with_timeout(OPEN_TIMEOUT, async {
            let _permit = link
                .open_permits
                .acquire()
                .await
                .map_err(io::Error::other)?;
            self.dial(&link, Purpose::Service(service.to_owned())).await
        })
        .await
    }

    /// Handles the connections to a service. `handler` gets the other node's ID, and its future
    /// is dropped if that node is removed.
    pub fn serve<F: Future<Output = ()> + Send + 'static>(
        &self,
        service: &'static str,
        handler: impl Fn(u64, PeerStream) -> F + Send + Sync + 'static,
    ) {
        let handler: Service = Arc::new(move |link, stream| {
            let work: BoxFuture<()> = Box::pin(handler(link.id, stream));
            Box::pin(async move { link.run_until_removed(work).await })
        });
        self.hooks.lock().services.insert(service, handler);
    }

    /// Sends a request as JSON and waits up to 10 seconds for the answer.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        node_id: u64,
        service: &'static str,
        request: &Q,
    ) -> io::Result<A> {
        let encoded = serde_json::to_vec(request)?;
        let answer = self.call_bytes(node_id, service, &encoded).await?;
        Ok(serde_json::from_slice(&answer)?)
    }

    async fn call_bytes(
        &self,
        node_id: u64,
        service: &'static str,
        request: &[u8],
    ) -> io::Result<Bytes> {
        with_timeout(CALL_TIMEOUT, async {
            let mut stream = self.open(node_id, service).await?;
            write_frame(&mut stream, request).await?;
            read_frame(&mut stream, FRAME_BYTES_MAX).await
        })
        .await
    }

    /// Answers the calls to a service. The handler's future always runs to its end.
    pub fn answer<Q: DeserializeOwned, A: Serialize, F: Future<Output = A> + Send + 'static>(
        &self,
        service: &'static str,
        handler: impl Fn(u64, Q) -> F + Send + Sync + 'static,
    ) {
        let call_handler: CallHandler = Arc::new(move |caller_id, request| {
            let pending = handler(caller_id, serde_json::from_slice(request)?);
            Ok(Box::pin(async move {
                let answer = pending.await;
                Ok(serde_json::to_vec(&answer)?)
            }))
        });
        self.answer_bytes(service, call_handler);
    }

    fn answer_bytes(&self, service: &'static str, call_handler: CallHandler) {
        let reporter = self.reporter.clone();
        let handler: Service = Arc::new(move |link, mut stream| {
            let call_handler = call_handler.clone();
            let reporter = reporter.clone();
            Box::pin(async move {
                if let Err(error) = answer_call(&call_handler, link.id, &mut stream).await {
                    let reason = format!("{service}: {error}");
                    reporter.warn("cannot answer a cluster node", &link.peer().name, &reason);
                }
            })
        });
        self.hooks.lock().services.insert(service, handler);
    }

    /// Sets the callback that admits nodes, which has 30 seconds to decide. `admit` returns the
    /// members, or the reason to show to the node. A node whose reply was lost asks again with the
    /// same ID.
    pub fn on_join<F: Future<Output = Result<Vec<Peer>, String>> + Send + 'static>(
        &self,
        admit: impl Fn(JoinRequest) -> F + Send + Sync + 'static,
    ) {
        self.hooks.lock().on_join = Some(Arc::new(move |request| Box::pin(admit(request))));
    }

    /// Checks a token's digest before anything else is read from its sender. `check` must be quick.
    /// It must accept a used token, because a node may repeat its join. The callback of
    /// [`Peers::on_join`] then decides whether the token may be used again.
    pub fn on_token(&self, check: impl Fn(&str) -> Result<(), String> + Send + Sync + 'static) {
        self.hooks.lock().on_token = Some(Arc::new(check));
    }

    /// Lets nodes join that prove this secret, which must have at least 16 characters.
    pub fn set_secret(&self, secret: &str) -> Result<(), String> {
        self.hooks.lock().secret = Some(SharedSecret::new(secret)?);
        Ok(())
    }

    /// Calls `hook` once, when a member refuses this node. It must not block.
    pub fn on_refused(&self, hook: impl Fn(Refusal) + Send + Sync + 'static) {
        self.hooks.lock().on_refused = Some(Box::new(hook));
    }
}

async fn answer_call(
    call_handler: &CallHandler,
    caller_id: u64,
    stream: &mut PeerStream,
) -> io::Result<()> {
    let request = with_timeout(CALL_TIMEOUT, read_frame(stream, FRAME_BYTES_MAX)).await?;
    let answer = call_handler(caller_id, &request)?.await?;
    with_timeout(CALL_TIMEOUT, write_frame(stream, &answer)).await
}
