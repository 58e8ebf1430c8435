//! Answers the requests that are not about training: enrollment, renewal and a run's result.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use windlass_common::ids::WorkerId;
use windlass_common::wire::{
    Body, Envelope, Header, RegistryMessage, Reject, SETUP_ELEMENTS_MAX, SetupCall, Validation,
};
use windlass_transport::{Connection, FrameError, FrameReceiver, FrameSender, PublicKey, Role};

use crate::error::StudyError;
use crate::gate::Shared;
use crate::roster::{Line, Roster};
use crate::{now_s, short_fingerprint};

/// The longest request other than a mean, which has the metrics of two models.
const REQUEST_BYTES_MAX: usize = 8192;
/// Each element of a mean takes 8 bytes in its call, and 32 more in a masked upload.
const MEAN_BYTES_MAX: usize = 40 * SETUP_ELEMENTS_MAX;
/// How long a peer may take to send a request, or pause in the middle of a response.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// How long a poll waits for the run to complete.
const POLL_WAIT: Duration = Duration::from_secs(1);
/// The bytes of a model that are in memory at once.
pub(crate) const PIECE_BYTES: usize = 1 << 20;

/// Serves one request after another, until the connection ends.
pub(crate) async fn serve(connection: &Connection, shared: &Arc<Shared>) {
    let mean_bytes = if matches!(connection.peer(), Role::Worker(_)) { MEAN_BYTES_MAX } else { 0 };
    while let Ok((mut sender, mut receiver)) = connection.accept_stream().await {
        sender.set_stall_timeout(PATIENCE);
        let Ok(Some(request)) =
            timeout(PATIENCE, receive(&mut receiver, REQUEST_BYTES_MAX + mean_bytes)).await
        else {
            return connection.close(0, "no valid request");
        };
        if let Err(error) = respond(request, connection, shared, &mut sender).await {
            tracing::debug!(peer = %connection.peer(), %error, "a response was not delivered");
        }
    }
}

/// Reads one message; `None` if the stream breaks or holds something else.
pub(crate) async fn receive(receiver: &mut FrameReceiver, limit: usize) -> Option<Body> {
    let mut buffer = AlignedVec::new();
    let bytes = receiver.header(limit, &mut buffer).await.ok()??;
    Some(match Header::decode(bytes) {
        Ok(header) => header.body,
        Err(error) => Body::ControlRejected(Reject::Malformed { reason: error.to_string() }),
    })
}

pub(crate) fn encode(body: Body) -> AlignedVec {
    let mut buffer = AlignedVec::new();
    Envelope::default().header(body).encode(&mut buffer).expect("a plan fits into a header");
    buffer
}

async fn respond(
    request: Body,
    connection: &Connection,
    shared: &Arc<Shared>,
    sender: &mut FrameSender,
) -> Result<(), FrameError> {
    let (peer, offer) = (connection.peer(), shared.offer.borrow().clone());
    // A request about another result has no effect, and the state tells the site so.
    let offer_of = |result: &str| offer.as_ref().filter(|offer| offer.result.id == result);
    let state = |site| RegistryMessage::State(shared.state(site));
    let response = match (request, peer) {
        (
            Body::Registry(RegistryMessage::Enroll { public_key, validates_only }),
            Role::Invite(_) | Role::Worker(_),
        ) => enroll(connection, shared, &public_key, validates_only).await,
        (Body::Registry(RegistryMessage::Poll { run, activity }), Role::Worker(site)) => {
            if run == shared.run {
                shared.set_activity(site, activity);
                let _ = timeout(POLL_WAIT, shared.offer.subscribe().wait_for(Option::is_some)).await;
            }
            Ok(state(site))
        }
        (Body::Registry(RegistryMessage::Setup { run, .. }), Role::Worker(site)) if run != shared.run => {
            Ok(state(site))
        }
        (Body::Registry(RegistryMessage::Setup { index, call, reply, activity, .. }), Role::Worker(site)) => {
            shared.set_activity(site, activity);
            reply.into_iter().for_each(|reply| shared.setup.receive(site, reply));
            shared.setup.answer(site, index as usize, call).await.map(|mut answer| {
                // A run can be ended before its first round, and then no further calls follow.
                answer.agreed = answer.agreed.or(offer.is_some().then_some(SetupCall::Train));
                RegistryMessage::SetupResult(answer)
            })
        }
        (Body::Registry(RegistryMessage::FetchModel { result, model }), Role::Worker(site)) => {
            match offer_of(&result) {
                Some(offer) => return send_model(&offer.directory.join(model.file_name()), sender).await,
                None => Ok(state(site)),
            }
        }
        (Body::Registry(RegistryMessage::Evaluated { result, validations }), Role::Worker(site)) => {
            offer_of(&result).map_or(Ok(()), |_| evaluated(shared, site, &validations)).map(|()| state(site))
        }
        (Body::Registry(RegistryMessage::HasModel { result }), Role::Worker(site)) => match offer_of(&result)
        {
            Some(_) => delivered(connection, shared, result).await.map(|()| state(site)),
            None => Ok(state(site)),
        },
        // The peer's version differs.
        (Body::ControlRejected(malformed @ Reject::Malformed { .. }), ..) => {
            return send(Body::ControlRejected(malformed), sender).await;
        }
        (other, ..) => {
            tracing::warn!(%peer, kind = other.name(), "rejected a message that this role may not send");
            return send(Body::ControlRejected(Reject::NotAllowed { role: peer.to_string() }), sender).await;
        }
    };
    match response {
        Ok(response) => send(Body::Registry(response), sender).await,
        Err(StudyError::Rejected(reason)) => {
            tracing::warn!(%peer, reason, "rejected a request");
            send(Body::ControlRejected(Reject::InvalidCall { reason }), sender).await
        }
        Err(error) => {
            // The fault is the server's, so the site gets no response and asks again.
            tracing::error!(%peer, %error, "could not answer a site");
            Ok(())
        }
    }
}

async fn send(body: Body, sender: &mut FrameSender) -> Result<(), FrameError> {
    sender.send(&encode(body), []).await?;
    sender.finish()
}

async fn enroll(
    connection: &Connection,
    shared: &Arc<Shared>,
    public_key: &[u8],
    validates_only: bool,
) -> Result<RegistryMessage, StudyError> {
    let number = shared.invitation_of(connection).map_err(StudyError::Rejected)?;
    let is_complete = shared.offer.borrow().is_some();
    let allows_validators = shared.allows_validators || is_complete;
    let public_key =
        PublicKey::from_bytes(public_key).ok_or_else(|| StudyError::Rejected("invalid public key".into()))?;
    let (key, lifetime_s, notify) =
        (public_key.fingerprint(), shared.certificate_lifetime.as_secs(), shared.notify);
    let decide = move |roster: &Roster| {
        let (invitee, expires) = (roster.invitee_numbered(number)?, now_s() + lifetime_s);
        // A site that trains keeps that role if it returns to validate a complete run.
        let is_trainer = invitee.enrollment.as_ref().is_some_and(|known| !known.validates_only);
        let validates_only = validates_only && !(is_trainer && is_complete);
        match &invitee.enrollment {
            // A site that keeps asking must not fill the roster.
            Some(known)
                if (&known.key, known.validates_only) == (&key, validates_only)
                    && known.expires.abs_diff(expires) <= lifetime_s / 10 =>
            {
                return Ok(Vec::new());
            }
            Some(_) => {}
            None if validates_only && !allows_validators => {
                let problem = "`--validate-only` requires a study with `--mode fedavg`, or a complete run";
                return Err(StudyError::Rejected(problem.into()));
            }
            None => notify(&format!("{} enrolled with the key {}", invitee.name, short_fingerprint(&key))),
        }
        Ok(vec![Line::Enrolled { number, key, validates_only, expires }])
    };
    let roster = shared.change(decide).await?;
    let invitee = roster.invitee_numbered(number)?;
    let slot = invitee.slot.ok_or_else(|| StudyError::Rejected("a viewer cannot enroll".into()))?;
    let lifetime_s = invitee.expires().saturating_sub(now_s());
    let certificate = shared.study.authority.certify_for_run(
        Role::Worker(slot),
        shared.run_number,
        &public_key,
        Duration::from_secs(lifetime_s),
    )?;
    let state = shared.state(slot);
    Ok(RegistryMessage::Enrolled { certificate, lifetime_s, plan: shared.plan.borrow().clone(), state })
}

/// Training has ended, so writing a small file here delays nothing.
fn evaluated(shared: &Shared, worker: WorkerId, validations: &[Validation]) -> Result<(), StudyError> {
    let Some(site) = shared.sites.borrow().iter().find(|site| site.worker == worker).cloned() else {
        return Ok(());
    };
    let mut is_new = Ok(false);
    shared.offer.send_modify(|offer| {
        is_new = offer.as_mut().map_or(Ok(false), |offer| offer.record(&site, validations));
    });
    if is_new? {
        (shared.notify)(&format!(
            "{} has validated the result; `windlass report` shows its metrics",
            site.name
        ));
    }
    Ok(())
}

async fn delivered(connection: &Connection, shared: &Arc<Shared>, result: String) -> Result<(), StudyError> {
    let (number, notify) = (shared.invitation_of(connection).map_err(StudyError::Rejected)?, shared.notify);
    let decide = move |roster: &Roster| {
        let invitee = roster.invitee_numbered(number)?;
        if invitee.delivered.iter().any(|(_, id)| *id == result) {
            return Ok(Vec::new());
        }
        notify(&format!("{} has the final model", invitee.name));
        Ok(vec![Line::Delivered { number, model: result }])
    };
    shared.change(decide).await.map(drop)
}

async fn send_model(path: &Path, sender: &mut FrameSender) -> Result<(), FrameError> {
    let unreadable = |error| tracing::error!(%error, path = %path.display(), "could not read a model");
    let opened = async {
        let file = tokio::fs::File::open(path).await?;
        Ok::<_, std::io::Error>((file.metadata().await?.len(), file))
    };
    let Ok((payload_bytes, mut file)) = opened.await.map_err(unreadable) else { return Ok(()) };
    sender.begin(&encode(Body::Registry(RegistryMessage::Model { payload_bytes })), []).await?;
    for start in (0..payload_bytes).step_by(PIECE_BYTES) {
        let mut piece = vec![0; PIECE_BYTES.min((payload_bytes - start) as usize)];
        if file.read_exact(&mut piece).await.map_err(unreadable).is_err() {
            return Ok(());
        }
        sender.chunk(Bytes::from(piece)).await?;
    }
    sender.end()?;
    sender.finish()
}
