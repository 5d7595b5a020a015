import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.DescribeClusterOptions;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.ClientQuotaFilter;
import org.apache.kafka.server.common.MetadataVersion;

/** Makes the Admin calls by which Kafbat UI decides what to offer, and fails if it would turn something off. */
public class ConsoleFeatures {
    public static void main(String[] arguments) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", arguments[0]))) {
            var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
            var controller = new ConfigResource(ConfigResource.Type.BROKER, cluster.controller().get().idString());
            var configs = admin.describeConfigs(List.of(controller)).all().get().get(controller);
            var features = admin.describeFeatures().featureMetadata().get().finalizedFeatures();

            // The config wins. The feature is all that a user sees who may not read configs.
            String byFeature =
                    MetadataVersion.fromFeatureLevel(features.get("metadata.version").maxVersionLevel()).version();
            var byConfig = configs.get("inter.broker.protocol.version");
            for (String version : List.of(byFeature, byConfig == null ? byFeature : byConfig.value())) {
                require(Float.parseFloat(version.split("-")[0]) >= 2.6f, "quotas, at version " + version);
            }
            require(cluster.authorizedOperations().get().contains(AclOperation.ALTER), "editing ACLs");
            require("true".equals(configs.get("delete.topic.enable").value()), "deleting topics");

            // An error from one of these hides a page, or shows the cluster as offline.
            admin.describeAcls(AclBindingFilter.ANY).values().get();
            admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get();
            admin.describeMetadataQuorum().quorumInfo().get();
            admin.describeLogDirs(cluster.nodes().get().stream().map(Node::id).toList()).allDescriptions().get();
        }
    }

    private static void require(boolean isOn, String function) {
        if (!isOn) {
            throw new AssertionError("off: " + function);
        }
        System.out.println("on: " + function);
    }
}
