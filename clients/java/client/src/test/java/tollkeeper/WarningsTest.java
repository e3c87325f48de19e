package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import tollkeeper.Warnings.Topic;

/** Tests the order and the counts of log lines. */
class WarningsTest {
  @Test
  void eachMisconfiguredApiHasItsOwnCountAndRecovery(@TempDir Path directory) {
    List<String> lines = new CopyOnWriteArrayList<>();
    Logger logger = Logger.getLogger("tollkeeper");
    logger.setFilter(line -> lines.add(line.getMessage().replaceAll(".*: ", "")));
    try (var client = TollkeeperClient.builder().servers("unix:" + directory + "/none").build()) {
      Warnings warnings = client.cluster.warnings;
      for (String api : List.of("shop", "shop", "blog", "shop")) {
        warnings.warn(Topic.MISCONFIGURED, api, api);
      }
      for (String api : List.of("other", "shop", "shop", "blog")) {
        warnings.recordDecision(api);
      }
      warnings.warn(Topic.ALLOWED, "shop", "outage");
      warnings.recordDecision("other");
    } finally {
      logger.setFilter(null);
    }

    assertEquals(
        List.of(
            "shop (count=1)",
            "blog (count=1)",
            "shop (count=2)",
            "decisions are back for shop",
            "decisions are back for blog",
            "outage (count=1)",
            "decisions are back"),
        lines);
  }
}
