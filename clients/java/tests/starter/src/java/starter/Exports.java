package starter;

import java.util.concurrent.CompletableFuture;
import tollkeeper.spring.RateLimited;

/** A bean whose public methods share a limit. */
@RateLimited(api = "exports", attributes = "{user: #user}", costs = "{rows: #rows}")
class Exports {
  public String export(String user, Number rows) {
    return rows + " rows";
  }

  public CompletableFuture<String> exportLater(String user, Number rows) {
    return CompletableFuture.supplyAsync(() -> rows + " rows");
  }

  @RateLimited("${mail.api:mail/send}")
  public String mail() {
    return "sent";
  }
}
