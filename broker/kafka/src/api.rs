//! The table of supported APIs and versions, and the enums that follow from it.

use std::ops::RangeInclusive;

use crate::field::Field;
use crate::frame::ApiRequest;
use crate::messages;
use crate::messages::api_versions::ApiVersion;
use crate::reader::{DecodeError, Reader};
use crate::writer::Writer;

macro_rules! apis {
    ($($key:literal $api:ident($request:ident, $response:ident) [$versions:expr] $(flexible[$flexible:pat])?,)*) => {
        /// A supported API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        pub enum ApiKey {
            $(#[doc = concat!("Versions ", stringify!($versions), ".")] $api = $key,)*
        }

        impl ApiKey {
            /// Every supported API, by key.
            pub const ALL: &[Self] = &[$(Self::$api),*];

            /// The API with this key, if it is supported.
            pub const fn from_code(code: i16) -> Option<Self> {
                match code {
                    $($key => Some(Self::$api),)*
                    _ => None,
                }
            }

            /// Kafka's name for the API.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$api => stringify!($api),)*
                }
            }

            /// The versions that can be decoded and encoded.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self {
                    $(Self::$api => $versions,)*
                }
            }

            /// Whether `version` has compact lengths and tagged fields.
            pub const fn is_flexible(self, version: i16) -> bool {
                match (self, version) {
                    $($((Self::$api, $flexible) => true,)?)*
                    _ => false,
                }
            }
        }

        bodies!(Request "request" $($api $request)*);
        bodies!(Response "response" $($api $response)*);

        $(impl ApiRequest for messages::$request {
            const KEY: ApiKey = ApiKey::$api;
            type Response = messages::$response;
        })*
    };
}

macro_rules! bodies {
    ($name:ident $noun:literal $($api:ident $body:ident)*) => {
        #[doc = concat!("The body of a ", $noun, " of any API.")]
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = concat!("A ", $noun, " of ", stringify!($api), ".")] $api(messages::$body),)*
        }

        impl $name {
            /// The API that this body belongs to.
            pub const fn api_key(&self) -> ApiKey {
                match self {
                    $(Self::$api(_) => ApiKey::$api,)*
                }
            }

            pub(crate) fn read(api: ApiKey, reader: &mut Reader) -> Result<Self, DecodeError> {
                match api {
                    $(ApiKey::$api => Field::read(reader).map(Self::$api),)*
                }
            }

            pub(crate) fn write(&self, writer: &mut Writer) {
                match self {
                    $(Self::$api(body) => body.write(writer),)*
                }
            }
        }

        $(impl From<messages::$body> for $name {
            fn from(body: messages::$body) -> Self {
                Self::$api(body)
            }
        }

        impl TryFrom<$name> for messages::$body {
            type Error = ApiKey;

            fn try_from(any: $name) -> Result<Self, ApiKey> {
                match any {
                    $name::$api(body) => Ok(body),
                    other => Err(other.api_key()),
                }
            }
        })*
    };
}

apis! {
    0 Produce(ProduceRequest, ProduceResponse) [3..=13] flexible[9..],
    1 Fetch(FetchRequest, FetchResponse) [4..=18] flexible[12..],
    2 ListOffsets(ListOffsetsRequest, ListOffsetsResponse) [1..=11] flexible[6..],
    3 Metadata(MetadataRequest, MetadataResponse) [0..=13] flexible[9..],
    8 OffsetCommit(OffsetCommitRequest, OffsetCommitResponse) [2..=9] flexible[8..],
    9 OffsetFetch(OffsetFetchRequest, OffsetFetchResponse) [1..=9] flexible[6..],
    10 FindCoordinator(FindCoordinatorRequest, FindCoordinatorResponse) [0..=5] flexible[3..],
    11 JoinGroup(JoinGroupRequest, JoinGroupResponse) [0..=9] flexible[6..],
    12 Heartbeat(HeartbeatRequest, HeartbeatResponse) [0..=4] flexible[4..],
    13 LeaveGroup(LeaveGroupRequest, LeaveGroupResponse) [0..=5] flexible[4..],
    14 SyncGroup(SyncGroupRequest, SyncGroupResponse) [0..=5] flexible[4..],
    15 DescribeGroups(DescribeGroupsRequest, DescribeGroupsResponse) [0..=6] flexible[5..],
    16 ListGroups(ListGroupsRequest, ListGroupsResponse) [0..=5] flexible[3..],
    17 SaslHandshake(SaslHandshakeRequest, SaslHandshakeResponse) [0..=1],
    18 ApiVersions(ApiVersionsRequest, ApiVersionsResponse) [0..=4] flexible[3..],
    19 CreateTopics(CreateTopicsRequest, CreateTopicsResponse) [2..=7] flexible[5..],
    20 DeleteTopics(DeleteTopicsRequest, DeleteTopicsResponse) [1..=6] flexible[4..],
    21 DeleteRecords(DeleteRecordsRequest, DeleteRecordsResponse) [0..=2] flexible[2..],
    22 InitProducerId(InitProducerIdRequest, InitProducerIdResponse) [0..=5] flexible[2..],
    23 OffsetForLeaderEpoch(OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse) [2..=4] flexible[4..],
    24 AddPartitionsToTxn(AddPartitionsToTxnRequest, AddPartitionsToTxnResponse) [0..=3] flexible[3..],
    25 AddOffsetsToTxn(AddOffsetsToTxnRequest, AddOffsetsToTxnResponse) [0..=4] flexible[3..],
    26 EndTxn(EndTxnRequest, EndTxnResponse) [0..=5] flexible[3..],
    27 WriteTxnMarkers(WriteTxnMarkersRequest, WriteTxnMarkersResponse) [1..=1] flexible[1..],
    28 TxnOffsetCommit(TxnOffsetCommitRequest, TxnOffsetCommitResponse) [0..=5] flexible[3..],
    29 DescribeAcls(DescribeAclsRequest, DescribeAclsResponse) [1..=3] flexible[2..],
    30 CreateAcls(CreateAclsRequest, CreateAclsResponse) [1..=3] flexible[2..],
    31 DeleteAcls(DeleteAclsRequest, DeleteAclsResponse) [1..=3] flexible[2..],
    32 DescribeConfigs(DescribeConfigsRequest, DescribeConfigsResponse) [1..=4] flexible[4..],
    33 AlterConfigs(AlterConfigsRequest, AlterConfigsResponse) [0..=2] flexible[2..],
    34 AlterReplicaLogDirs(AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse) [1..=2] flexible[2..],
    35 DescribeLogDirs(DescribeLogDirsRequest, DescribeLogDirsResponse) [1..=5] flexible[2..],
    36 SaslAuthenticate(SaslAuthenticateRequest, SaslAuthenticateResponse) [0..=2] flexible[2..],
    37 CreatePartitions(CreatePartitionsRequest, CreatePartitionsResponse) [0..=3] flexible[2..],
    42 DeleteGroups(DeleteGroupsRequest, DeleteGroupsResponse) [0..=2] flexible[2..],
    43 ElectLeaders(ElectLeadersRequest, ElectLeadersResponse) [0..=2] flexible[2..],
    44 IncrementalAlterConfigs(IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse) [0..=1] flexible[1..],
    45 AlterPartitionReassignments(AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse)
        [0..=1] flexible[0..],
    46 ListPartitionReassignments(ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse)
        [0..=0] flexible[0..],
    47 OffsetDelete(OffsetDeleteRequest, OffsetDeleteResponse) [0..=0],
    48 DescribeClientQuotas(DescribeClientQuotasRequest, DescribeClientQuotasResponse) [0..=1] flexible[1..],
    49 AlterClientQuotas(AlterClientQuotasRequest, AlterClientQuotasResponse) [0..=1] flexible[1..],
    50 DescribeUserScramCredentials(DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse)
        [0..=0] flexible[0..],
    51 AlterUserScramCredentials(AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse)
        [0..=0] flexible[0..],
    55 DescribeQuorum(DescribeQuorumRequest, DescribeQuorumResponse) [0..=2] flexible[0..],
    60 DescribeCluster(DescribeClusterRequest, DescribeClusterResponse) [0..=2] flexible[0..],
    61 DescribeProducers(DescribeProducersRequest, DescribeProducersResponse) [0..=0] flexible[0..],
    65 DescribeTransactions(DescribeTransactionsRequest, DescribeTransactionsResponse) [0..=0] flexible[0..],
    66 ListTransactions(ListTransactionsRequest, ListTransactionsResponse) [0..=2] flexible[0..],
    68 ConsumerGroupHeartbeat(ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse) [0..=1] flexible[0..],
    69 ConsumerGroupDescribe(ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse) [0..=1] flexible[0..],
    74 ListConfigResources(ListConfigResourcesRequest, ListConfigResourcesResponse) [0..=1] flexible[0..],
    75 DescribeTopicPartitions(DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse) [0..=0] flexible[0..],
    76 ShareGroupHeartbeat(ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse) [1..=1] flexible[0..],
    77 ShareGroupDescribe(ShareGroupDescribeRequest, ShareGroupDescribeResponse) [1..=1] flexible[0..],
    78 ShareFetch(ShareFetchRequest, ShareFetchResponse) [1..=2] flexible[0..],
    79 ShareAcknowledge(ShareAcknowledgeRequest, ShareAcknowledgeResponse) [1..=2] flexible[0..],
    90 DescribeShareGroupOffsets(DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse)
        [0..=1] flexible[0..],
    91 AlterShareGroupOffsets(AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse) [0..=0] flexible[0..],
    92 DeleteShareGroupOffsets(DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse) [0..=0] flexible[0..],
}

impl ApiKey {
    /// The key on the wire.
    pub const fn code(self) -> i16 {
        self as i16
    }

    /// The API's entry in an ApiVersions response.
    ///
    /// Produce is advertised from version 0, as Kafka does, although 0 to 2 are refused: librdkafka otherwise turns
    /// compression off.
    pub fn advertised(self) -> ApiVersion {
        let (oldest, max_version) = self.versions().into_inner();
        let min_version = if self == Self::Produce { 0 } else { oldest };
        ApiVersion { api_key: self.code(), min_version, max_version }
    }
}
