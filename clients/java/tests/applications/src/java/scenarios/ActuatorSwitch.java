package scenarios;

import java.util.regex.Pattern;
import org.springframework.boot.autoconfigure.AutoConfigurationImportFilter;
import org.springframework.boot.autoconfigure.AutoConfigurationMetadata;

/** Omits the actuator unless APP_ACTUATOR is set, because it takes much of the startup time. */
public class ActuatorSwitch implements AutoConfigurationImportFilter {
  private static final Pattern ACTUATOR =
      Pattern.compile("actuate|micrometer|health|metrics|observation", Pattern.CASE_INSENSITIVE);

  /** Creates the filter, as spring.factories requires. */
  public ActuatorSwitch() {}

  @Override
  public boolean[] match(String[] classes, AutoConfigurationMetadata metadata) {
    boolean isEnabled = System.getenv("APP_ACTUATOR") != null;
    boolean[] matches = new boolean[classes.length];
    for (int i = 0; i < classes.length; i++) {
      matches[i] = isEnabled || classes[i] == null || !ACTUATOR.matcher(classes[i]).find();
    }
    return matches;
  }
}
