//! The classic protocol, with raw requests.

use anyhow::ensure;
use busbar_kafka::{
    ErrorCode,
    messages::{
        DescribeGroupsRequest, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, SyncGroupRequest,
        join_group::JoinGroupRequestProtocol, sync_group::SyncGroupRequestAssignment,
    },
};
use busbar_tests::wait::eventually;
use bytes::Bytes;

use super::{Group, LIMIT, start};

const PATIENT_MS: i32 = 600_000;

pub(super) fn join_request(group: &str, member: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: group.to_owned(),
        session_timeout_ms: PATIENT_MS,
        rebalance_timeout_ms: PATIENT_MS,
        member_id: member.to_owned(),
        protocol_type: "connect".to_owned(),
        protocols: vec![JoinGroupRequestProtocol { name: "sessioned".to_owned(), metadata: Bytes::from("opaque") }],
        ..Default::default()
    }
}

/// Joins as a new member. A new coordinator does not know a reserved id, so that may take several attempts.
async fn join_new(group: &Group, request: JoinGroupRequest) -> anyhow::Result<JoinGroupResponse> {
    eventually(LIMIT, "a new member joins", || async {
        let reserved = group.call(9, request.clone()).await?;
        ensure!(reserved.error_code == ErrorCode::MEMBER_ID_REQUIRED, "{reserved:?}");
        let joined = group.call(9, JoinGroupRequest { member_id: reserved.member_id, ..request.clone() }).await?;
        ensure!(joined.error_code.is_ok(), "{joined:?}");
        Ok(joined)
    })
    .await
}

/// The leader assigns each member its own id.
async fn sync(group: &Group, joined: &JoinGroupResponse) -> anyhow::Result<()> {
    let assignments = joined.members.iter().map(|member| SyncGroupRequestAssignment {
        member_id: member.member_id.clone(),
        assignment: member.member_id.clone().into(),
    });
    let request = SyncGroupRequest {
        group_id: group.name.clone(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: assignments.collect(),
        ..Default::default()
    };
    let synced = group.call(4, request).await?;
    ensure!(synced.error_code.is_ok(), "an error code: {synced:?}");
    ensure!(synced.assignment == joined.member_id, "wrong assignment: {synced:?}");
    Ok(())
}

async fn heartbeat_fails(group: &Group, joined: &JoinGroupResponse, code: ErrorCode) -> anyhow::Result<()> {
    let group_id = group.name.clone();
    let member_id = joined.member_id.clone();
    let generation_id = joined.generation_id;
    let request = HeartbeatRequest { group_id, member_id, generation_id, ..Default::default() };
    eventually(LIMIT, "the heartbeat has the code", || async {
        let found = group.call(4, request.clone()).await?.error_code;
        ensure!(found == code, "{found}, not {code}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_rebalance_goes_on_under_the_next_coordinator() -> anyhow::Result<()> {
    let (mut cluster, _) = start(3).await?;
    let group = Group::new(&cluster, "workers");
    let first = join_new(&group, join_request("workers", "")).await?;
    sync(&group, &first).await?;
    let old = (first.member_id.as_str(), first.generation_id);
    ensure!(group.commit(old, 5).await?.is_ok());

    let rejoin = async {
        heartbeat_fails(&group, &first, ErrorCode::REBALANCE_IN_PROGRESS).await?;
        cluster.kill(group.coordinator().await?.0).await?;
        heartbeat_fails(&group, &first, ErrorCode::REBALANCE_IN_PROGRESS).await?;
        group.call(9, join_request("workers", &first.member_id)).await
    };
    let (leader, follower) = tokio::try_join!(rejoin, join_new(&group, join_request("workers", "")))?;
    ensure!(leader.members.len() == 2, "number of members is not 2: {leader:?}");
    ensure!(leader.members[1].metadata == "opaque", "metadata is not \"opaque\": {leader:?}");
    ensure!(follower.members.is_empty(), "members is not empty: {follower:?}");
    ensure!(follower.leader == first.member_id, "wrong leader: {follower:?}");
    ensure!([leader.generation_id, follower.generation_id] == [first.generation_id + 1; 2]);
    tokio::try_join!(sync(&group, &follower), sync(&group, &leader))?;

    ensure!(group.commit(old, 9).await? == ErrorCode::ILLEGAL_GENERATION);
    ensure!(group.committed().await?.committed_offset == 5);
    let request = DescribeGroupsRequest { groups: vec![group.name.clone()], ..Default::default() };
    let described = group.call(5, request).await?.groups.remove(0);
    ensure!(
        [described.group_state, described.protocol_type, described.protocol_data] == ["Stable", "connect", "sessioned"]
    );
    cluster.finish().await
}

#[tokio::test]
async fn members_that_are_silent_or_late_are_removed() -> anyhow::Result<()> {
    let (cluster, client) = start(1).await?;
    let group = Group::new(&cluster, "silent");
    let request = JoinGroupRequest { session_timeout_ms: 99, ..join_request("silent", "") };
    ensure!(group.call(9, request.clone()).await?.error_code == ErrorCode::INVALID_SESSION_TIMEOUT);
    let silent = join_new(&group, JoinGroupRequest { session_timeout_ms: 1_000, ..request }).await?;
    eventually(LIMIT, "the session expires", || async {
        ensure!(client.admin().describe_group("silent").await?.members.is_empty());
        Ok(())
    })
    .await?;
    ensure!(group.commit((&silent.member_id, silent.generation_id), 1).await? == ErrorCode::UNKNOWN_MEMBER_ID);

    let group = Group::new(&cluster, "late");
    let request = JoinGroupRequest { rebalance_timeout_ms: 1_000, ..join_request("late", "") };
    let late = join_new(&group, request.clone()).await?;
    let next = join_new(&group, request).await?;
    ensure!(next.leader == next.member_id, "wrong leader: {next:?}");
    ensure!(next.members.len() == 1, "number of members is not 1: {next:?}");
    heartbeat_fails(&group, &late, ErrorCode::UNKNOWN_MEMBER_ID).await?;
    cluster.finish().await
}
