package tollkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Tests the lines that announce a recovery. */
class WarningsTest {
  @Test
  void onlyTheMisconfiguredApiEndsItsWarning(@TempDir Path directory) {
    List<String> recoveries = new CopyOnWriteArrayList<>();
    Logger logger = Logger.getLogger("tollkeeper");
    logger.setFilter(
        line -> line.getMessage().contains("are back") && recoveries.add(line.getMessage()));
    try (var client = TollkeeperClient.builder().servers("unix:" + directory + "/none").build()) {
      Warnings warnings = client.cluster.warnings;
      warnings.warn(Warnings.Topic.MISCONFIGURED, "shop", "unknown API");
      warnings.recordDecision("other");
      assertEquals(List.of(), recoveries);

      warnings.recordDecision("shop");
      warnings.recordDecision("shop");
      assertEquals(List.of("tollkeeper: decisions are back for shop"), recoveries);

      recoveries.clear();
      warnings.warn(Warnings.Topic.ALLOWED, "shop", "no server responds");
      warnings.recordDecision("other");
      assertEquals(List.of("tollkeeper: decisions are back"), recoveries);
    } finally {
      logger.setFilter(null);
    }
  }
}
