//! Every route of the management API.
//!
//! A row is `METHOD "path" => handler, access, cluster rule, effect, budget, feature level;`.
//!
//! The access is the user tag that the route requires. The cluster rule says which nodes answer.
//! Its variant `All` names the way in which their responses are merged, and `List` names the fields
//! that order the merged list. The effect says whether the route reads or changes data, and names
//! its action in the audit trail. The budget selects the memory limit for its response. The feature
//! level is the one that all nodes of a cluster must support, and is 1 if every release does.
//!
//! A row ends in `, diagnostic` if a node without a quorum still serves it (see
//! [`Route::is_diagnostic`]). The order of a path's rows is the order of its `Allow` header.

use super::Access::{Administrator, Login, Monitoring, Policymaker, Public};
use super::Budget::{Documents, Messages, Plain};
use super::effect::Effect::{Changes, Destroys, Exports, Reads};
use super::effect::{RepeatableFields, appended_audit, audit, delegated_audit, final_audit};
use super::{Route, fields};
use crate::definitions::CONTENT_BYTES_MAX;
use crate::http::access::{auth, limits, login, oauth2, permissions, rights, users, verify};
use crate::http::audit::search as audit;
use crate::http::clients::{amqp1_sessions, channels, connections, consumers};
use crate::http::cluster;
use crate::http::cluster::dispatch::DispatchRule::{
    All, Committing, Leader, LeaderOfBody, Local, Node,
};
use crate::http::cluster::dispatch::MergeStrategy::{
    Alerts, Concatenated, Each, Findings, List, Owner, Totals,
};
use crate::http::cluster::{cluster_operations, join_tokens, quorum_status};
use crate::http::compatibility::{control, feature_flags, unsupported};
use crate::http::diagnostics::{
    alerts, doctor, events, explain, health, live, metrics, overview, stats, topology, unroutable,
};
use crate::http::documents::{collections, ingest_preview, ingest_rules};
use crate::http::messaging::payload::MESSAGES_BYTES_MAX;
use crate::http::messaging::{
    backlogs, capture, dead_letters, delays, export, import, messages, peek, replay, traces,
    transfer,
};
use crate::http::mqtt::{
    mqtt_import, mqtt_publish, mqtt_retained, mqtt_sessions, mqtt_subscriptions, mqtt_tree,
};
use crate::http::node::{backup, maintenance, nodes, process, standby, watermarks};
use crate::http::objects::{
    binding_copy, bindings, definitions, effective, exchanges, links, parameters, policies,
    previews, queues, streams, vhosts,
};
use crate::http::pages::{console, docs};

/// Builds `ROUTES` from the rows. Only the `documented` section appears in the API description.
macro_rules! routes {
    ($($section:ident {$(
        $method:ident $path:literal => $($handler:ident)::+, $access:expr, $rule:expr,
            $effect:expr, $budget:expr, $feature_level:literal $(, $flag:ident)?;
    )*})*) => {
        pub(crate) static ROUTES: &[Route] = &[$($(Route {
            method: axum::routing::MethodFilter::$method,
            path: $path,
            handler: |request, admin| axum::handler::Handler::call($($handler)::+, request, admin),
            access: $access,
            dispatch_rule: $rule,
            effect: $effect,
            budget: $budget,
            feature_level: $feature_level,
            node_level: routes!(@node_level $($flag)?),
            is_diagnostic: routes!(@flag $($flag)?),
            #[cfg(test)]
            describe: routes!(@$section $($handler)::+),
        },)*)*];
    };
    (@flag diagnostic) => { true };
    (@flag $($other:ident)?) => { false };
    (@node_level since_0_3) => { menzil_node::feature_level::RELEASE_0_3 };
    (@node_level since_0_4) => { menzil_node::feature_level::RELEASE_0_4 };
    (@node_level $(diagnostic)?) => { 1 };
    (@undocumented $($handler:ident)::+) => { None };
    (@documented $($handler:ident)::+) => {
        Some(|| {
            #[derive(utoipa::OpenApi)]
            #[openapi(paths($($handler)::+))]
            struct Operation;
            <Operation as utoipa::OpenApi>::openapi()
        })
    };
}

routes! {
    documented {
        // Logins, users and permissions
        GET "/api/whoami" => login::whoami, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/login" => login::methods, Public, Local, Reads, Plain, 1, diagnostic;
        POST "/api/login" => login::log_in, Public, Local, Reads, Plain, 1, diagnostic;
        DELETE "/api/login" => login::log_out, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/login/oauth2" => oauth2::begin, Public, Local, Reads, Plain, 1, diagnostic;
        POST "/api/login/oauth2" => oauth2::finish, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/auth/attempts/{node}" => auth::attempts, Monitoring, Node, Reads, Plain, 1;
        DELETE "/api/auth/attempts/{node}" => auth::reset_attempts, Administrator, Node,
            Changes(audit("auth.attempts.reset")), Plain, 1;
        GET "/api/auth/attempts/{node}/source" => auth::attempts_by_source, Monitoring, Node,
            Reads, Plain, 1, since_0_3;
        PUT "/api/auth/attempts/{node}/source" => auth::track_sources, Administrator, Node,
            Changes(audit("auth.tracking.set").with_fields(fields::SOURCE_TRACKING)), Plain, 1,
            since_0_3;
        PUT "/api/auth/signing-keys/{id}" => oauth2::add_signing_key, Administrator, Local,
            Changes(audit("auth.key.added").with_fields(fields::SIGNING_KEY)), Plain, 1;
        GET "/api/auth/hash_password/{password}" => auth::hash_password, Administrator, Local,
            Reads, Plain, 1;
        DELETE "/api/auth/cache" => auth::clear_cache, Administrator, All(Each),
            Changes(audit("auth.cache.cleared")), Plain, 1, since_0_3;
        POST "/api/auth/verify" => verify::verify, Administrator, Local, Reads, Plain, 1;
        GET "/api/rights/{vhost}" => rights::show, Login, Local, Reads, Plain, 1;
        GET "/api/users" => users::list, Administrator, Local, Reads, Plain, 1;
        GET "/api/users/without-permissions" => users::without_permissions, Administrator, Local,
            Reads, Plain, 1;
        GET "/api/users/{user}" => users::show, Administrator, Local, Reads, Plain, 1;
        PUT "/api/users/{user}" => users::put, Administrator, Local,
            Changes(delegated_audit("user")), Plain, 1;
        PATCH "/api/users/{user}" => users::patch, Administrator, Local,
            Changes(delegated_audit("user")), Plain, 1;
        DELETE "/api/users/{user}" => users::delete, Administrator, Local,
            Destroys(delegated_audit("user.deleted")), Plain, 1;
        POST "/api/users/bulk-delete" => users::bulk_delete, Administrator, Local,
            Destroys(delegated_audit("user.deleted").with_fields(fields::USERS)), Plain, 1;
        GET "/api/permissions" => permissions::list, Administrator, Local, Reads, Plain, 1;
        GET "/api/vhosts/{vhost}/permissions" => permissions::list_of_vhost, Administrator, Local,
            Reads, Plain, 1;
        GET "/api/users/{user}/permissions" => permissions::list_of_user, Administrator, Local,
            Reads, Plain, 1;
        GET "/api/topic-permissions" => permissions::list_topics, Administrator, Local,
            Reads, Plain, 1;
        GET "/api/vhosts/{vhost}/topic-permissions"
            => permissions::list_topics_of_vhost, Administrator, Local, Reads, Plain, 1;
        GET "/api/users/{user}/topic-permissions"
            => permissions::list_topics_of_user, Administrator, Local, Reads, Plain, 1;
        GET "/api/permissions/{vhost}/{user}" => permissions::show, Administrator, Local,
            Reads, Plain, 1;
        PUT "/api/permissions/{vhost}/{user}" => permissions::put, Administrator, Local,
            Changes(delegated_audit("permission.created")), Plain, 1;
        DELETE "/api/permissions/{vhost}/{user}" => permissions::delete, Administrator, Local,
            Destroys(delegated_audit("permission.deleted")), Plain, 1;
        GET "/api/topic-permissions/{vhost}/{user}"
            => permissions::show_topics, Administrator, Local, Reads, Plain, 1;
        PUT "/api/topic-permissions/{vhost}/{user}"
            => permissions::put_topic, Administrator, Leader,
            Changes(delegated_audit("topic.permission.created")), Plain, 1;
        DELETE "/api/topic-permissions/{vhost}/{user}"
            => permissions::delete_topics, Administrator, Local,
            Destroys(delegated_audit("topic.permission.deleted")), Plain, 1;
        DELETE "/api/topic-permissions/{vhost}/{user}/{exchange}"
            => permissions::delete_topic, Administrator, Local,
            Destroys(delegated_audit("topic.permission.deleted")), Plain, 1;
        GET "/api/topic-permissions/{vhost}/{user}/{exchange}"
            => permissions::show_topic, Administrator, Local, Reads, Plain, 1;
        GET "/api/vhost-limits" => limits::list_of_vhosts, Login, Local, Reads, Plain, 1;
        GET "/api/vhost-limits/{vhost}" => limits::show_of_vhost, Login, Local, Reads, Plain, 1;
        PUT "/api/vhost-limits/{vhost}/{name}" => limits::put_of_vhost, Administrator, Local,
            Changes(delegated_audit("vhost.limits")), Plain, 1;
        DELETE "/api/vhost-limits/{vhost}/{name}" => limits::delete_of_vhost, Administrator, Local,
            Destroys(delegated_audit("vhost.limits").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/user-limits" => limits::list_of_users, Administrator, Local, Reads, Plain, 1;
        GET "/api/user-limits/{user}" => limits::show_of_user, Login, Local, Reads, Plain, 1;
        PUT "/api/user-limits/{user}/{name}" => limits::put_of_user, Administrator, Local,
            Changes(delegated_audit("user.limits")), Plain, 1;
        DELETE "/api/user-limits/{user}/{name}" => limits::delete_of_user, Administrator, Local,
            Destroys(delegated_audit("user.limits").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/audit" => audit::list, Administrator, Local, Reads, Plain, 1;
        GET "/api/audit/status" => audit::status, Administrator, Local, Reads, Plain, 1;

        // Virtual hosts and their objects
        GET "/api/vhosts" => vhosts::list, Login, All(List(&["name"])), Reads, Plain, 1;
        GET "/api/vhosts/{vhost}" => vhosts::show, Administrator, Leader, Reads, Plain, 1;
        PUT "/api/vhosts/{vhost}" => vhosts::put, Administrator, Local,
            Changes(delegated_audit("vhost").with_repeatable(RepeatableFields::VhostName)), Plain, 1;
        PATCH "/api/vhosts/{vhost}" => vhosts::patch, Administrator, Local,
            Changes(delegated_audit("vhost.updated").with_repeatable(RepeatableFields::VhostName)), Plain, 1;
        DELETE "/api/vhosts/{vhost}" => vhosts::delete, Administrator, Local,
            Destroys(delegated_audit("vhost.deleted").with_repeatable(RepeatableFields::VhostName)), Plain, 1;
        POST "/api/vhosts/{vhost}/deletion/protection" => vhosts::protect, Administrator, Local,
            Changes(delegated_audit("vhost.updated").with_repeatable(RepeatableFields::VhostName)), Plain, 1;
        DELETE "/api/vhosts/{vhost}/deletion/protection" => vhosts::unprotect, Administrator, Local,
            Changes(delegated_audit("vhost.updated").with_repeatable(RepeatableFields::VhostName)), Plain, 1;
        POST "/api/vhosts/{vhost}/start/{node}" => vhosts::start, Administrator, Node,
            Reads, Plain, 1;
        GET "/api/exchanges" => exchanges::list, Login, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/exchanges/{vhost}" => exchanges::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/exchanges/{vhost}/{name}" => exchanges::show, Login, Leader, Reads, Plain, 1;
        PUT "/api/exchanges/{vhost}/{name}" => exchanges::declare, Login, Leader,
            Changes(appended_audit("exchange.declared").with_fields(fields::EXCHANGE)), Plain, 1;
        DELETE "/api/exchanges/{vhost}/{name}" => exchanges::delete, Login, Leader,
            Destroys(delegated_audit("exchange.deleted").with_fields(fields::EXCHANGE_DELETION).with_repeatable(RepeatableFields::Object)),
            Plain, 1;
        GET "/api/bindings" => bindings::list, Login, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/bindings/{vhost}" => bindings::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/exchanges/{vhost}/{name}/bindings/source"
            => bindings::from_exchange, Login, Leader, Reads, Plain, 1;
        GET "/api/exchanges/{vhost}/{name}/bindings/destination"
            => bindings::to_exchange, Login, Leader, Reads, Plain, 1;
        GET "/api/queues/{vhost}/{name}/bindings" => bindings::to_queue, Login, Leader,
            Reads, Plain, 1;
        GET "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"
            => bindings::between, Login, Leader, Reads, Plain, 1;
        POST "/api/bindings/{vhost}/e/{source}/{kind}/{destination}"
            => bindings::bind, Login, Leader,
            Changes(appended_audit("binding.created").with_fields(fields::BINDING)), Plain, 1;
        GET "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}"
            => bindings::show, Login, Leader, Reads, Plain, 1;
        DELETE "/api/bindings/{vhost}/e/{source}/{kind}/{destination}/{properties_key}"
            => bindings::unbind, Login, Leader,
            Destroys(delegated_audit("binding.deleted").with_repeatable(RepeatableFields::Binding)), Plain, 1;
        POST "/api/bindings/{vhost}/e/{source}/copy" => binding_copy::copy, Login, Leader,
            Changes(audit("binding.copied").with_fields(fields::BINDING_COPY)), Plain, 1;
        GET "/api/queues" => queues::list, Login, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/queues/detailed" => queues::list_detailed, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/queues/{vhost}" => queues::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/queues/{vhost}/{name}" => queues::show, Login, Leader, Reads, Plain, 1;
        PUT "/api/queues/{vhost}/{name}" => queues::declare, Login, Leader,
            Changes(appended_audit("queue.declared").with_fields(fields::QUEUE)), Plain, 1;
        DELETE "/api/queues/{vhost}/{name}" => queues::delete, Login, Leader,
            Destroys(delegated_audit("queue.deleted").with_fields(fields::QUEUE_DELETION).with_repeatable(RepeatableFields::Object)),
            Plain, 1;
        DELETE "/api/queues/{vhost}/{name}/contents" => queues::purge, Login, Leader,
            Destroys(delegated_audit("queue.purged")), Plain, 1;
        PUT "/api/queues/{vhost}/{name}/pause" => queues::pause::pause_queue, Login, Leader,
            Changes(audit("queue.paused")), Plain, 3;
        PUT "/api/queues/{vhost}/{name}/resume" => queues::pause::resume_queue, Login, Leader,
            Changes(audit("queue.resumed")), Plain, 3;
        GET "/api/queues/{vhost}/{name}/effective-settings" => effective::queue, Login, Leader,
            Reads, Plain, 1;
        GET "/api/exchanges/{vhost}/{name}/effective-settings"
            => effective::exchange, Login, Leader, Reads, Plain, 1;
        GET "/api/queues/{vhost}/{name}/stream" => streams::show, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/{vhost}/{name}/tracking" => streams::tracking, Login, Leader,
            Reads, Plain, 1;
        POST "/api/queues/{vhost}/{name}/stream/truncate" => streams::truncate, Login, Leader,
            Destroys(audit("stream.truncated").with_fields(fields::TRUNCATION)), Plain, 1;
        PUT "/api/queues/{vhost}/{name}/stream/offsets/{consumer}"
            => streams::set_offset, Login, Leader,
            Changes(audit("stream.offset.set").with_fields(fields::OFFSET)), Plain, 1;
        DELETE "/api/queues/{vhost}/{name}/stream/offsets/{consumer}"
            => streams::delete_offset, Login, Leader,
            Destroys(audit("stream.offset.deleted")), Plain, 1;
        POST "/api/queues/{vhost}/{name}/stream/offsets/{consumer}/reset"
            => streams::offsets::reset, Login, Leader,
            Changes(audit("stream.offset.reset").with_fields(fields::OFFSET_RESET)), Plain, 1,
            since_0_3;
        GET "/api/stream/offsets" => streams::offsets::list, Login, All(List(&["vhost"])),
            Reads, Plain, 1, since_0_3;
        GET "/api/stream/offsets/{vhost}" => streams::offsets::list_in, Login, Leader,
            Reads, Plain, 1, since_0_3;
        PUT "/api/stream/super-streams/{vhost}/{name}"
            => streams::super_streams::create, Login, Leader,
            Changes(audit("stream.super.declared").with_fields(fields::SUPER_STREAM)), Plain, 1;
        DELETE "/api/stream/super-streams/{vhost}/{name}"
            => streams::super_streams::delete, Login, Leader,
            Destroys(audit("stream.super.deleted").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/policies" => policies::list, Login, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/policies/{vhost}" => policies::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/policies/{vhost}/{name}" => policies::show, Policymaker, Leader, Reads, Plain, 1;
        PUT "/api/policies/{vhost}/{name}" => policies::put, Policymaker, Leader,
            Changes(audit("policy.set").with_fields(fields::POLICY)), Plain, 1;
        DELETE "/api/policies/{vhost}/{name}" => policies::delete, Policymaker, Leader,
            Destroys(audit("policy.cleared").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/operator-policies" => policies::list_operators, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/operator-policies/{vhost}" => policies::list_operators_in, Login, Leader,
            Reads, Plain, 1;
        GET "/api/operator-policies/{vhost}/{name}"
            => policies::show_operators, Administrator, Leader, Reads, Plain, 1;
        PUT "/api/operator-policies/{vhost}/{name}"
            => policies::put_operators, Administrator, Leader,
            Changes(audit("policy.operator.set").with_fields(fields::POLICY)), Plain, 1;
        DELETE "/api/operator-policies/{vhost}/{name}"
            => policies::delete_operators, Administrator, Leader,
            Destroys(audit("policy.operator.cleared").with_repeatable(RepeatableFields::Object)), Plain, 1;
        POST "/api/previews/policy/{vhost}" => previews::policy, Policymaker, Leader,
            Reads, Plain, 1;
        POST "/api/previews/permissions/{vhost}" => previews::permissions, Administrator, Leader,
            Reads, Plain, 1;
        GET "/api/parameters" => parameters::list, Policymaker, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/parameters/{component}"
            => parameters::list_of_component, Policymaker, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/parameters/{component}/{vhost}" => parameters::list_of_vhost, Policymaker, Leader,
            Reads, Plain, 1;
        GET "/api/parameters/{component}/{vhost}/{name}" => parameters::show, Policymaker, Leader,
            Reads, Plain, 1;
        PUT "/api/parameters/{component}/{vhost}/{name}" => parameters::put, Policymaker, Local,
            Changes(delegated_audit("parameter.set")), Plain, 1;
        DELETE "/api/parameters/{component}/{vhost}/{name}"
            => parameters::delete, Policymaker, Local,
            Destroys(delegated_audit("parameter.cleared").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/global-parameters" => parameters::list_global, Policymaker, Local,
            Reads, Plain, 1;
        GET "/api/global-parameters/{name}" => parameters::show_global, Policymaker, Local,
            Reads, Plain, 1;
        PUT "/api/global-parameters/{name}" => parameters::put_global, Policymaker, Local,
            Changes(delegated_audit("parameter.set")), Plain, 1;
        DELETE "/api/global-parameters/{name}" => parameters::delete_global, Policymaker, Local,
            Destroys(delegated_audit("parameter.cleared").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/cluster-name" => parameters::show_cluster_name, Login, Local, Reads, Plain, 1;
        PUT "/api/cluster-name" => parameters::put_cluster_name, Administrator, Local,
            Changes(delegated_audit("parameter.set")), Plain, 1;
        GET "/api/links" => links::overview::list, Login, All(List(&["vhost"])), Reads, Plain, 1,
            since_0_3;
        GET "/api/links/{vhost}" => links::overview::list_of_vhost, Login, Leader, Reads, Plain, 1,
            since_0_3;
        GET "/api/links/{vhost}/{id}" => links::overview::show, Login, Leader, Reads, Plain, 1,
            since_0_3;
        PATCH "/api/links/{vhost}/{id}" => links::edit::edit, Policymaker, Local,
            Changes(delegated_audit("parameter.set")), Plain, 1;
        GET "/api/shovels" => links::list_shovels, Login, All(List(&["vhost"])), Reads, Plain, 1;
        GET "/api/shovels/{vhost}" => links::list_shovels_of_vhost, Login, Leader, Reads, Plain, 1;
        GET "/api/shovels/vhost/{vhost}/{name}" => links::show_shovel, Login, Leader,
            Reads, Plain, 1;
        DELETE "/api/shovels/vhost/{vhost}/{name}" => links::delete_shovel, Policymaker, Leader,
            Destroys(delegated_audit("parameter.cleared").with_repeatable(RepeatableFields::Object)), Plain, 1;
        DELETE "/api/shovels/vhost/{vhost}/{name}/restart"
            => links::restart_shovel, Policymaker, Leader,
            Changes(audit("link.restarted")), Plain, 1;
        GET "/api/federation-links" => links::list_federation, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/federation-links/{vhost}" => links::list_federation_of_vhost, Login, Leader,
            Reads, Plain, 1;
        DELETE "/api/federation-links/vhost/{vhost}/{id}/{node}/restart"
            => links::restart_federation, Policymaker, Leader,
            Changes(audit("link.restarted")), Plain, 1;
        GET "/api/mqtt/bridges" => links::list_bridges, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        PUT "/api/parameters/{component}/{vhost}/{name}/pause" => links::pause, Policymaker, Local,
            Changes(delegated_audit("link.paused")), Plain, 1;
        PUT "/api/parameters/{component}/{vhost}/{name}/resume"
            => links::resume, Policymaker, Local, Changes(delegated_audit("link.resumed")), Plain, 1;
        GET "/api/definitions" => definitions::export, Administrator, Local,
            Exports(audit("definitions.exported")), Plain, 1;
        POST "/api/definitions"
            => definitions::import, Administrator, Local,
            Changes(delegated_audit("definitions.imported").with_fields(fields::DRY_RUN).with_body_limit(CONTENT_BYTES_MAX)), Plain, 1;
        GET "/api/definitions/{vhost}" => definitions::export_vhost, Administrator, Leader,
            Exports(audit("definitions.exported")), Plain, 1;
        POST "/api/definitions/{vhost}"
            => definitions::import_vhost, Administrator, Local,
            Changes(delegated_audit("definitions.imported").with_fields(fields::DRY_RUN).with_body_limit(CONTENT_BYTES_MAX)), Plain, 1;

        // Messages
        POST "/api/exchanges/{vhost}/{name}/publish" => messages::publish, Login, Committing,
            Changes(appended_audit("messages.published").with_body_limit(MESSAGES_BYTES_MAX)), Plain, 1;
        POST "/api/queues/{vhost}/{name}/get" => messages::get, Login, Committing,
            Destroys(delegated_audit("messages").with_fields(fields::GET)), Messages, 1;
        GET "/api/queues/{vhost}/{name}/messages" => peek::list, Login, Leader, Reads, Messages, 1;
        GET "/api/queues/{vhost}/{name}/scan" => peek::search, Login, Leader, Reads, Messages, 1;
        GET "/api/queues/{vhost}/{name}/messages/{id}" => peek::show, Login, Leader,
            Reads, Messages, 1;
        GET "/api/queues/{vhost}/{name}/messages/{id}/body" => peek::download, Login, Leader,
            Exports(audit("messages.downloaded")), Messages, 1;
        GET "/api/queues/{vhost}/{name}/stream/messages" => streams::messages::list, Login, Leader,
            Reads, Messages, 1;
        GET "/api/dead-letter-queues"
            => dead_letters::list, Login, All(List(&["-is_holding", "-messages_ready", "vhost"])),
            Reads, Plain, 1;
        GET "/api/dead-letter-queues/{vhost}" => dead_letters::list_in, Login, Leader,
            Reads, Plain, 1;
        GET "/api/queues/{vhost}/{name}/dead-letters" => dead_letters::groups, Login, Leader,
            Reads, Messages, 1;
        POST "/api/queues/{vhost}/{name}/replay" => replay::replay, Login, Leader,
            Destroys(audit("messages.replayed").with_fields(fields::REPLAY)), Messages, 1;
        POST "/api/queues/{vhost}/{name}/move" => transfer::move_messages, Login, Leader,
            Destroys(audit("messages.moved").with_fields(fields::TRANSFER)), Messages, 1, since_0_3;
        POST "/api/queues/{vhost}/{name}/copy" => transfer::copy_messages, Login, Leader,
            Changes(audit("messages.copied").with_fields(fields::TRANSFER)), Messages, 1, since_0_3;
        POST "/api/queues/{vhost}/{name}/delete-messages"
            => transfer::delete_messages, Login, Leader,
            Destroys(audit("messages.deleted").with_fields(fields::TRANSFER)), Messages, 1,
            since_0_3;
        GET "/api/queues/{vhost}/{name}/export" => export::export, Login, Leader,
            Exports(audit("messages.exported").with_fields(fields::EXPORT)), Messages, 1, since_0_3;
        POST "/api/queues/{vhost}/{name}/import" => import::import_messages, Login, Leader,
            Changes(audit("messages.imported").with_fields(fields::MESSAGE_IMPORT).with_streamed_body()), Plain, 3;
        GET "/api/delayed-exchanges" => delays::list_exchanges, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/delayed-exchanges/{vhost}" => delays::list_exchanges_in, Login, Leader,
            Reads, Plain, 1;
        GET "/api/delays/{vhost}" => delays::list, Login, Leader, Reads, Plain, 1;
        GET "/api/delays/{vhost}/{exchange}/messages" => backlogs::delayed, Login, Leader,
            Reads, Messages, 1, since_0_3;
        POST "/api/delays/{vhost}/{exchange}/cancel" => delays::cancel, Login, Leader,
            Destroys(audit("delayed.deleted").with_fields(fields::CANCELLATION)), Plain, 1;
        PUT "/api/exchanges/{vhost}/{name}/capture" => capture::start, Policymaker, Leader,
            Changes(audit("capture.started")), Plain, 1;
        DELETE "/api/exchanges/{vhost}/{name}/capture" => capture::stop, Policymaker, Leader,
            Changes(audit("capture.stopped")), Plain, 1;

        // Clients
        GET "/api/connections" => connections::list, Login, All(List(&["name"])), Reads, Plain, 1;
        GET "/api/vhosts/{vhost}/connections" => connections::list_in, Login, Leader,
            Reads, Plain, 1;
        GET "/api/connections/{name}" => connections::show, Login, All(Owner), Reads, Plain, 1;
        DELETE "/api/connections/{name}" => connections::close, Login, All(Owner),
            Destroys(delegated_audit("connection.closed").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/connections/username/{user}"
            => connections::list_of_user, Login, All(List(&["name"])), Reads, Plain, 1;
        DELETE "/api/connections/username/{user}" => connections::close_of_user, Login, All(Each),
            Destroys(audit("connection.user.closed")), Plain, 1;
        GET "/api/connections/{name}/sessions" => amqp1_sessions::list, Login, All(Owner),
            Reads, Plain, 1;
        GET "/api/channels" => channels::list, Login, All(List(&["name"])), Reads, Plain, 1;
        GET "/api/vhosts/{vhost}/channels" => channels::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/connections/{name}/channels" => channels::list_of, Login, All(Owner),
            Reads, Plain, 1;
        GET "/api/channels/{name}" => channels::show, Login, All(Owner), Reads, Plain, 1;
        GET "/api/consumers" => consumers::list, Login, All(List(&["queue.vhost"])),
            Reads, Plain, 1;
        GET "/api/consumers/{vhost}" => consumers::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/connections"
            => streams::clients::list_connections, Login, All(List(&["name"])), Reads, Plain, 1;
        GET "/api/stream/connections/{vhost}"
            => streams::clients::list_connections_in, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/connections/{vhost}/{name}"
            => streams::clients::show_connection, Login, Leader, Reads, Plain, 1;
        DELETE "/api/stream/connections/{vhost}/{name}"
            => streams::clients::close_connection, Login, Leader,
            Destroys(delegated_audit("connection.closed").with_repeatable(RepeatableFields::Object)), Plain, 1;
        GET "/api/stream/connections/{vhost}/{name}/publishers"
            => streams::clients::publishers_of_connection, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/connections/{vhost}/{name}/consumers"
            => streams::clients::consumers_of_connection, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/publishers"
            => streams::clients::list_publishers, Login, All(List(&["queue.vhost"])),
            Reads, Plain, 1;
        GET "/api/stream/publishers/{vhost}" => streams::clients::list_publishers_in, Login, Leader,
            Reads, Plain, 1;
        GET "/api/stream/publishers/{vhost}/{name}"
            => streams::clients::publishers_of_stream, Login, Leader, Reads, Plain, 1;
        GET "/api/stream/consumers"
            => streams::clients::list_consumers, Login, All(List(&["queue.vhost"])),
            Reads, Plain, 1;
        GET "/api/stream/consumers/{vhost}" => streams::clients::list_consumers_in, Login, Leader,
            Reads, Plain, 1;

        // MQTT
        GET "/api/mqtt/sessions" => mqtt_sessions::list, Login, All(List(&["client_id", "vhost"])),
            Reads, Plain, 1;
        GET "/api/mqtt/sessions/{vhost}" => mqtt_sessions::list_in, Login, Leader, Reads, Plain, 1;
        DELETE "/api/mqtt/sessions/{vhost}" => mqtt_sessions::delete_away, Login, Leader,
            Destroys(audit("session.deleted").with_fields(fields::OFFLINE_SESSIONS)), Plain, 1;
        GET "/api/mqtt/sessions/{vhost}/{client_id}" => mqtt_sessions::show, Login, Leader,
            Reads, Plain, 1;
        DELETE "/api/mqtt/sessions/{vhost}/{client_id}" => mqtt_sessions::delete, Login, Leader,
            Destroys(audit("session.deleted").with_fields(fields::SESSION_DELETION)), Plain, 1;
        GET "/api/mqtt/sessions/{vhost}/{client_id}/messages"
            => backlogs::of_session, Login, Leader, Reads, Messages, 1, since_0_3;
        POST "/api/mqtt/import/{vhost}" => mqtt_import::import, Administrator, Leader,
            Changes(audit("session.imported").with_fields(fields::MQTT_IMPORT).with_body_limit(CONTENT_BYTES_MAX)),
            Plain, 1, since_0_3;
        GET "/api/mqtt/retained/{vhost}" => mqtt_retained::list, Monitoring, Leader,
            Reads, Messages, 1;
        DELETE "/api/mqtt/retained/{vhost}" => mqtt_retained::delete, Administrator, Leader,
            Destroys(audit("retained.deleted").with_fields(fields::RETAINED)), Plain, 1;
        POST "/api/mqtt/retained/{vhost}/page" => mqtt_retained::list_after, Monitoring, Leader,
            Reads, Messages, 1;
        GET "/api/mqtt/retained/{vhost}/count" => mqtt_retained::count, Monitoring, Leader,
            Reads, Plain, 1;
        GET "/api/mqtt/retained/{vhost}/tree" => mqtt_tree::list, Monitoring, Leader,
            Reads, Messages, 1, since_0_3;
        POST "/api/mqtt/publish/{vhost}"
            => mqtt_publish::publish, Login, Committing,
            Changes(appended_audit("messages.published").with_fields(fields::MQTT_PUBLISH).with_body_limit(MESSAGES_BYTES_MAX)), Plain, 1,
            since_0_3;
        POST "/api/mqtt/subscriptions/{vhost}" => mqtt_subscriptions::create, Login, Committing,
            Reads, Plain, 1, since_0_3;
        POST "/api/mqtt/subscriptions/{vhost}/{id}/get"
            => mqtt_subscriptions::get, Login, Committing, Reads, Messages, 1, since_0_3;
        DELETE "/api/mqtt/subscriptions/{vhost}/{id}" => mqtt_subscriptions::delete, Login, Leader,
            Reads, Plain, 1, since_0_3;

        // Documents
        GET "/api/ingest-rules" => ingest_rules::list, Login, All(List(&["vhost"])),
            Reads, Plain, 1;
        GET "/api/ingest-rules/{vhost}" => ingest_rules::list_of_vhost, Login, Leader,
            Reads, Plain, 1;
        GET "/api/ingest-rules/{vhost}/{name}" => ingest_rules::show, Login, Leader,
            Reads, Plain, 1;
        PUT "/api/ingest-rules/{vhost}/{name}" => ingest_rules::put, Policymaker, Leader,
            Changes(delegated_audit("ingest.rule.set").with_fields(fields::INGEST_RULE)), Plain, 1;
        DELETE "/api/ingest-rules/{vhost}/{name}" => ingest_rules::delete, Policymaker, Leader,
            Destroys(delegated_audit("ingest.rule.cleared").with_repeatable(RepeatableFields::IngestRule)), Plain, 1;
        POST "/api/previews/ingest-rule/{vhost}" => ingest_preview::preview, Policymaker, Leader,
            Reads, Plain, 1, since_0_4;
        GET "/api/collections/{vhost}" => collections::list, Login, Leader, Reads, Plain, 1;
        DELETE "/api/collections/{vhost}/{name}" => collections::delete, Login, Leader,
            Destroys(audit("collection.deleted").with_repeatable(RepeatableFields::Object)), Plain, 1;
        PUT "/api/collections/{vhost}/_owner" => collections::take_over, Administrator, Leader,
            Changes(audit("collection.owner.changed")), Plain, 1, since_0_3;
        PUT "/api/collections/{vhost}/{name}/indexes/{path}"
            => collections::create_index, Login, Leader,
            Changes(audit("collection.index.created")), Plain, 1;
        DELETE "/api/collections/{vhost}/{name}/indexes/{path}"
            => collections::delete_index, Login, Leader,
            Destroys(audit("collection.index.deleted")), Plain, 1;
        POST "/api/collections/{vhost}/{name}/find" => collections::queries::find, Login, Leader,
            Reads, Documents, 1;
        POST "/api/collections/{vhost}/{name}/count" => collections::queries::count, Login, Leader,
            Reads, Plain, 1;
        POST "/api/collections/{vhost}/{name}/aggregate"
            => collections::queries::aggregate, Login, Leader, Reads, Documents, 1;
        POST "/api/collections/{vhost}/{name}/export"
            => collections::queries::export, Login, Leader,
            Exports(audit("collection.exported").with_fields(fields::DOCUMENTS)), Documents, 1;
        GET "/api/series/{vhost}/{name}" => collections::series::buckets, Login, Leader,
            Reads, Plain, 1, since_0_3;
        GET "/api/series/{vhost}/{name}/latest" => collections::series::latest, Login, Leader,
            Reads, Plain, 1, since_0_3;
        GET "/api/series/{vhost}/{name}/fields" => collections::series::fields, Login, Leader,
            Reads, Plain, 1, since_0_3;
        GET "/api/series/{vhost}/{name}/excursions" => collections::series::excursions::excursions,
            Login, Leader, Reads, Plain, 1, since_0_4;
        GET "/api/series/{vhost}/{name}/metrics" => collections::series::metrics, Login, Leader,
            Reads, Plain, 1, since_0_3;
        POST "/api/collections/{vhost}/{name}/delete"
            => collections::corrections::delete_documents, Login, Leader,
            Destroys(audit("collection.documents.deleted").with_fields(fields::DOCUMENT_DELETION)),
            Plain, 3, since_0_4;
        POST "/api/series/{vhost}/{name}/delete"
            => collections::corrections::delete_series, Login, Leader,
            Destroys(audit("collection.series.deleted").with_fields(fields::SERIES_DELETION)),
            Plain, 3, since_0_4;
        POST "/api/series/{vhost}/{name}/rebuild"
            => collections::corrections::rebuild_series, Login, Leader,
            Destroys(audit("collection.series.rebuilt").with_fields(fields::SERIES_REBUILD)),
            Plain, 3, since_0_4;
        GET "/api/collections/{vhost}/{name}/correction"
            => collections::corrections::show, Login, Leader, Reads, Plain, 1, since_0_4;
        POST "/api/sql/{vhost}" => collections::sql::run, Login, Leader, Reads, Documents, 1;

        // Nodes
        GET "/api/nodes" => nodes::list, Monitoring, Local, Reads, Plain, 1, diagnostic;
        GET "/api/nodes/{node}" => nodes::show, Monitoring, Local, Reads, Plain, 1, diagnostic;
        GET "/api/nodes/{node}/memory" => nodes::memory, Monitoring, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/nodes/{node}/maintenance" => maintenance::show_node, Monitoring, Node,
            Reads, Plain, 1;
        PUT "/api/nodes/{node}/maintenance" => maintenance::drain_node, Administrator, Node,
            Changes(audit("node.drained").with_fields(fields::DRAIN)), Plain, 1;
        DELETE "/api/nodes/{node}/maintenance" => maintenance::revive_node, Administrator, Node,
            Changes(appended_audit("node.revived")), Plain, 1;
        GET "/api/maintenance" => maintenance::show, Monitoring, Local, Reads, Plain, 1;
        PUT "/api/maintenance" => maintenance::drain, Administrator, Local,
            Changes(audit("node.drained").with_fields(fields::DRAIN)), Plain, 1;
        DELETE "/api/maintenance" => maintenance::revive, Administrator, Local,
            Changes(appended_audit("node.revived")), Plain, 1;
        POST "/api/maintenance/reset" => maintenance::reset, Administrator, Local,
            Destroys(audit("node.data.deleted").with_fields(fields::FORCE)), Plain, 1;
        GET "/api/watermarks" => watermarks::show_watermarks, Monitoring, Local, Reads, Plain, 1;
        PUT "/api/watermarks" => watermarks::set_watermarks, Administrator, Local,
            Changes(audit("node.watermarks.set").with_fields(fields::WATERMARKS)), Plain, 1;
        POST "/api/reload" => process::reload, Administrator, Local,
            Changes(audit("node.reloaded")), Plain, 1;
        POST "/api/stop" => process::stop, Administrator, Local,
            Changes(final_audit("node.stopped").with_fields(fields::FORCE)), Plain, 1;
        PUT "/api/log-level" => process::set_log_level, Administrator, Local,
            Changes(audit("node.log.level.set").with_fields(fields::LOG_LEVEL)), Plain, 1;
        GET "/api/log" => process::recent_lines, Administrator, Local, Reads, Plain, 1, diagnostic;
        GET "/api/environment" => process::environment, Administrator, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/backup" => backup::stream, Administrator, Local,
            Exports(audit("backup.exported").with_fields(fields::BACKUP)), Plain, 1;
        GET "/api/backup/status" => backup::status, Monitoring, Local, Reads, Plain, 1, diagnostic;
        POST "/api/backup/base" => backup::start_full_base, Administrator, Local,
            Changes(audit("backup.base.requested")), Plain, 1;
        GET "/api/standby" => standby::show, Monitoring, Local, Reads, Plain, 1, diagnostic;
        POST "/api/standby/promote" => standby::promote, Administrator, Local,
            Changes(delegated_audit("standby.promoted")), Plain, 1, diagnostic;

        // The cluster
        GET "/api/cluster" => cluster::show, Monitoring, Local, Reads, Plain, 1, diagnostic;
        POST "/api/cluster/removals" => cluster_operations::begin_removal, Administrator, Local,
            Destroys(audit("cluster.node.removed").with_fields(fields::REMOVAL)), Plain, 1;
        GET "/api/cluster/removals/{id}" => cluster_operations::show_removal, Monitoring, Local,
            Reads, Plain, 1, diagnostic;
        POST "/api/cluster/recoveries" => cluster_operations::recover_vhost, Administrator, Local,
            Destroys(audit("cluster.recovery.requested").with_fields(fields::RECOVERY)), Plain, 1;
        POST "/api/cluster/rebalance" => cluster_operations::rebalance_step, Administrator, Local,
            Changes(audit("cluster.rebalanced")), Plain, 1;
        POST "/api/cluster/rebalance/leaders"
            => cluster_operations::rebalance_leaders, Administrator, Local,
            Changes(audit("cluster.rebalanced").with_fields(fields::LEADERS)), Plain, 1;
        POST "/api/cluster/transfers" => cluster_operations::transfer_leader, Administrator, Local,
            Changes(audit("cluster.transfer.requested").with_fields(fields::LEADER)), Plain, 1;
        POST "/api/rebalance/queues" => cluster_operations::rebalance_queues, Administrator, Local,
            Changes(audit("cluster.rebalanced")), Plain, 1;
        POST "/api/cluster/tokens" => join_tokens::create_join_token, Administrator, Local,
            Changes(audit("cluster.token.created")), Plain, 1;
        GET "/api/cluster/replicas/{name}" => quorum_status::of_vhost, Monitoring, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/queues/quorum/{vhost}/{name}/status" => quorum_status::of_queue, Login, Leader,
            Reads, Plain, 1;

        // Diagnostics
        GET "/api/overview" => overview::overview, Login, All(Totals), Reads, Plain, 1;
        GET "/api/version" => overview::version, Login, Local, Reads, Plain, 1;
        GET "/api/aliveness-test/{vhost}" => overview::aliveness, Login, Leader, Reads, Plain, 1;
        DELETE "/api/reset" => overview::reset, Administrator, All(Each),
            Destroys(audit("statistics.reset")), Plain, 1;
        DELETE "/api/reset/{node}" => overview::reset_node, Administrator, Node,
            Destroys(audit("statistics.reset")), Plain, 1;
        GET "/api/stats" => stats::all, Administrator, All(Concatenated("virtual_hosts", "name")),
            Reads, Plain, 1;
        GET "/api/stats/queues/{vhost}/{name}" => stats::queue, Administrator, Leader,
            Reads, Plain, 1;
        GET "/metrics" => metrics::metrics_summed, Monitoring, Local, Reads, Plain, 1, diagnostic;
        GET "/metrics/{scope}" => metrics::metrics_of_scope, Monitoring, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/live" => live::live, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/events/{vhost}" => events::list, Login, Leader, Reads, Messages, 1, since_0_4;
        GET "/api/doctor" => doctor::diagnose, Login, All(Findings), Reads, Plain, 1, diagnostic;
        GET "/api/alerts" => alerts::list, Login, All(Alerts), Reads, Plain, 1, diagnostic;
        PUT "/api/alerts/silences/{alert}" => alerts::silence, Login, Local,
            Changes(audit("alert.silenced").with_fields(fields::SILENCE)), Plain, 3;
        DELETE "/api/alerts/silences/{alert}" => alerts::unsilence, Login, Local,
            Changes(audit("alert.unsilenced")), Plain, 3;
        POST "/api/alerts/test" => alerts::send_test, Administrator, Local,
            Changes(audit("alert.tested")), Plain, 1;
        POST "/api/explain" => explain::route, Login, LeaderOfBody, Reads, Plain, 1;
        GET "/api/topology/{vhost}" => topology::show, Login, Leader, Reads, Plain, 1;
        GET "/api/message-traces" => traces::list, Monitoring, All(Concatenated("vhosts", "vhost")),
            Reads, Plain, 1, since_0_3;
        GET "/api/message-traces/{vhost}" => traces::list_in, Monitoring, Leader, Reads, Plain, 1,
            since_0_3;
        POST "/api/message-traces/{vhost}" => traces::start, Monitoring, Leader,
            Changes(audit("trace.started").with_fields(fields::TRACE_START)), Plain, 2;
        DELETE "/api/message-traces/{vhost}" => traces::stop, Monitoring, Leader,
            Changes(audit("trace.stopped").with_fields(fields::TRACE_STOP)), Plain, 1, since_0_3;
        GET "/api/unroutable"
            => unroutable::list, Login, All(List(&["-dropped_rate", "-dropped", "vhost"])),
            Reads, Plain, 1;
        GET "/api/unroutable/{vhost}" => unroutable::list_in, Login, Leader, Reads, Plain, 1;
        GET "/api/exchanges/{vhost}/{name}/unroutable" => unroutable::show, Login, Leader,
            Reads, Plain, 1;
        GET "/api/health/checks/alarms" => health::check_alarms, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/local-alarms" => health::check_local_alarms, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/port-listener/{port}" => health::check_port, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/protocol-listener/{protocols}"
            => health::check_protocols, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/certificate-expiration/{within}/{unit}"
            => health::check_certificates, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/backup" => health::backup::check, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/reached-target-cluster-size"
            => health::check_cluster_size, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/is-in-service" => health::check_service, Public, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/below-node-connection-limit"
            => health::check_connections, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/ready-to-serve-clients" => health::check_readiness, Public, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/node-is-quorum-critical"
            => health::cluster::check_quorum, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/virtual-hosts" => health::cluster::check_vhosts, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/is-leader/{name}" => health::cluster::check_leader, Public, Local,
            Reads, Plain, 1, diagnostic;

        // Compatibility
        POST "/api/control/{question}" => control::ask, Administrator, LeaderOfBody,
            Destroys(delegated_audit("").with_fields(fields::CONTROL).with_body_limit(CONTENT_BYTES_MAX)), Plain, 1;
        GET "/api/feature-flags" => feature_flags::list, Login, Local, Reads, Plain, 1;
        PUT "/api/feature-flags/{name}/enable" => feature_flags::enable, Administrator, Local,
            Reads, Plain, 1;
    }

    undocumented {
        // The console and the API reference
        GET "/" => console::page, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/assets/{name}" => console::asset, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/js/oidc-oauth/login-callback.html" => oauth2::callback, Public, Local,
            Reads, Plain, 1, diagnostic;
        POST "/login" => oauth2::log_in_from_portal, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api" => docs::redirect, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/openapi.json" => docs::document, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/docs" => docs::page, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/docs/page.css" => docs::style, Public, Local, Reads, Plain, 1, diagnostic;
        GET "/api/docs/page.js" => docs::script, Public, Local, Reads, Plain, 1, diagnostic;

        // Paths that RabbitMQ's tools use
        GET "/api/all-configuration" => definitions::export, Administrator, Local,
            Exports(audit("definitions.exported")), Plain, 1;
        POST "/api/all-configuration"
            => definitions::import, Administrator, Local,
            Changes(delegated_audit("definitions.imported").with_fields(fields::DRY_RUN).with_body_limit(CONTENT_BYTES_MAX)), Plain, 1;
        GET "/api/extensions" => unsupported::empty_list, Login, Local, Reads, Plain, 1;
        GET "/api/deprecated-features" => unsupported::empty_list, Login, Local, Reads, Plain, 1;
        GET "/api/deprecated-features/used" => unsupported::empty_list, Login, Local,
            Reads, Plain, 1;
        GET "/api/healthchecks/node" => health::check_answers, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/healthchecks/node/{node}" => health::check_answers, Login, Local,
            Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/metadata-store/initialized"
            => health::cluster::check_catalog, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/metadata-store/initialized/with-data"
            => health::cluster::check_catalog, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts"
            => health::cluster::check_elected, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/all-vhosts/pattern/{pattern}"
            => health::cluster::check_elected, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{name}"
            => health::cluster::check_elected, Login, Local, Reads, Plain, 1, diagnostic;
        GET "/api/health/checks/quorum-queues-without-elected-leaders/vhost/{name}/pattern/{pattern}"
            => health::cluster::check_elected, Login, Local,
            Reads, Plain, 1, diagnostic;
    }
}
