//! A [posted](crate::backend::posted) request. It succeeds without a task only if the gate would
//! not hold it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::link::{Link, Sent};
use super::terms::Terms;
use super::waits::Wait;
use crate::backend::posted::{Listener, Post, Success};
use crate::backend::redis::client::batch::{Operation, Replies};
use crate::backend::redis::client::connection::{Pending, SentAt};
use crate::backend::redis::client::recipient::{Posted, Reply};
use crate::backend::written::Written;
use crate::background::clock::BootInstant;

/// Returns the success that the replies report, or `None` if a task must look at them.
type ReadSuccess = fn(&Replies) -> Option<Success>;

struct PostedRequest {
    link: Link,
    terms: Terms<'static>,
    at: SentAt,
    listener: Box<dyn Listener>,
    read: ReadSuccess,
    /// The WAIT that follows the request.
    wait: Option<Arc<Wait>>,
}

impl Link {
    /// Notifies `written` when the operation has been written to the socket.
    pub(crate) fn post(
        &self,
        operation: Operation<'_>,
        terms: Terms<'_>,
        written: Option<Arc<Written>>,
        read: ReadSuccess,
        post: Post<'_>,
    ) {
        let runtime = post.runtime;
        let Some(replicas) = self.gate(terms).try_admit(post.now, runtime) else {
            return post.decline();
        };
        if terms.stake.is_grant() {
            self.prepare_renewals(runtime);
        }
        let request = |wait| {
            Box::new(PostedRequest {
                link: self.clone(),
                terms: Terms { beside: None, ..terms },
                at: self.connection.sent_at(post.now),
                listener: post.listener,
                read,
                wait,
            })
        };
        let multiplexer = self.connection.multiplexer();
        let posted = if replicas == 0 {
            multiplexer.post(operation, request(None), written)
        } else {
            let queue = |wait: &Arc<Wait>| multiplexer.queue_post(operation, request(Some(Arc::clone(wait))));
            let waits = &self.master.waits;
            waits.request(&self.connection, replicas, terms.mark(), runtime, queue)
        };
        posted.unwrap_or_else(|declined| declined.adopt(None));
    }
}

impl Posted for PostedRequest {
    fn posted_at(&self) -> BootInstant {
        self.at.time
    }

    fn deliver(self: Box<Self>, replies: Replies, now: BootInstant, latency: Duration) {
        self.link.connection.record_reply(latency);
        match self.wait.clone() {
            // A refusal needs no replica.
            Some(wait) if (self.read)(&replies).is_some() => {
                let finish = move |replicas, now| self.finish(replies, replicas, now, latency);
                wait.park(Box::new(finish), now);
            }
            _ => self.finish(replies, Some(0), now, latency),
        }
    }

    fn adopt(self: Box<Self>, reply: Option<Reply>) {
        let Some(reply) = reply else {
            return self.listener.adopt(None);
        };
        let sent = Sent {
            link: self.link,
            pending: Pending { at: self.at, reply },
            wait: self.wait,
        };
        self.listener.adopt(Some(Box::new(sent)));
    }
}

impl PostedRequest {
    /// `replicas` is `None` if the request's WAIT has no count yet.
    fn finish(self: Box<Self>, replies: Replies, replicas: Option<usize>, now: BootInstant, latency: Duration) {
        let counts = |replicas| self.link.gate(self.terms).counts(self.at.time, replicas);
        if let Some(success) = (self.read)(&replies)
            && replicas.is_some_and(counts)
        {
            return self.listener.succeeded(success, now, latency);
        }
        let (sender, reply) = oneshot::channel();
        // `reply` is still there.
        drop(sender.send((replies, latency)));
        self.adopt(Some(reply));
    }
}
